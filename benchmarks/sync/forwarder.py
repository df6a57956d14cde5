"""What the gate costs: mail by the star road, through it and past it, in turn.

Three processes on the loopback: the party that posts, the gate, and the switch that fetches. Each
turn carries the same mail once along either way; bytes a second, and CPU-seconds of all three for
a gigabyte.

    python -m benchmarks.sync.forwarder [--turns 12] [--mb 200]
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from dataclasses import dataclass
from statistics import median

import psutil

from coterie.transport.control.channel import Inbox
from coterie.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.transport.control.port_forwarder import LOOPBACK, PortForwarder, open_listen_socket
from coterie.transport.data.relay import RelayServer, ServerTransport

MAIL_BYTES = 10_000_000
ARMS = ("direct", "gate")
DEADLINE_S = 120.0


@dataclass(frozen=True)
class Turn:
    """One way's part of a turn."""

    megabytes_per_s: float
    cpu_s_per_gb: float


def be_switch(key: str) -> None:
    """Fetch as much mail as is asked for, and say when it is all there."""
    switch = RelayServer([JoinKey.parse(key).agent_public], Inbox())
    print(switch.address, flush=True)
    for line in sys.stdin:
        arm, num = line.split()
        for _ in range(int(num)):
            switch.receive_message("mail", arm, DEADLINE_S)
        print("all", flush=True)


def be_gate(address: str) -> None:
    """Lead star lines to a switch."""
    gate = PortForwarder(open_listen_socket(f"{LOOPBACK}:0"), 0)
    gate.forward_to_server(address)
    print(gate.endpoint, flush=True)
    sys.stdin.read()


def begun(*words: str) -> subprocess.Popen[str]:
    """A process of this file, which says a line once it is ready."""
    command = [sys.executable, "-m", "benchmarks.sync.forwarder", *words]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def said(process: subprocess.Popen[str]) -> str:
    """The next line of a process."""
    assert process.stdout is not None
    return process.stdout.readline().strip()


def measure(num_turns: int, num_mails: int) -> dict[str, list[Turn]]:
    """Both ways in turn, the first turn left out."""
    join = CoordinatorKeys.make().join_key
    switch = begun("switch", join.text())
    address = said(switch)
    gate = begun("gate", address)
    through = {"direct": "", "gate": said(gate)}
    lines = {arm: ServerTransport(address, join, arm, Inbox(), through[arm]) for arm in ARMS}
    processes = [psutil.Process(), *(psutil.Process(each.pid) for each in (switch, gate))]
    turns: dict[str, list[Turn]] = {arm: [] for arm in ARMS}
    mail, asking = bytes(MAIL_BYTES), switch.stdin
    assert asking is not None
    for number in range(num_turns + 1):
        for arm in ARMS if number % 2 else reversed(ARMS):
            before_s, cpu_s = time.perf_counter(), sum(sum(p.cpu_times()[:2]) for p in processes)
            print(arm, num_mails, file=asking, flush=True)
            for _ in range(num_mails):
                lines[arm].send_message("hub", "mail", mail)
            assert said(switch) == "all"
            seconds = time.perf_counter() - before_s
            used_s = sum(sum(p.cpu_times()[:2]) for p in processes) - cpu_s
            num_bytes = num_mails * MAIL_BYTES
            if number:
                turns[arm].append(Turn(num_bytes / seconds / 1e6, used_s / num_bytes * 1e9))
    for process in (switch, gate):
        process.kill()
        process.communicate()
    for line in lines.values():
        line.close()
    return turns


def spread(values: list[float]) -> str:
    """The median, the least and the most."""
    return f"{median(values):.3g} ({min(values):.3g} to {max(values):.3g})"


def main() -> None:
    """Print both ways, and their ratio turn by turn."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--turns", type=int, default=12)
    parser.add_argument("--mb", type=int, default=200, help="of each way in a turn")
    asked = parser.parse_args()
    turns = measure(asked.turns, max(1, asked.mb * 1_000_000 // MAIL_BYTES))
    for field in ("megabytes_per_s", "cpu_s_per_gb"):
        told = {arm: [getattr(turn, field) for turn in turns[arm]] for arm in ARMS}
        ratios = [b / a for a, b in zip(told["direct"], told["gate"], strict=True)]
        ways = {arm: spread(values) for arm, values in told.items()}
        print(json.dumps({"figure": field, **ways, "gate / direct": spread(ratios)}))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["switch", key]:
            be_switch(key)
        case ["gate", address]:
            be_gate(address)
        case _:
            main()
