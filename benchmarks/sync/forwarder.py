"""Measure the cost of sending server traffic through the coordinator's port forwarder.

A sender, the forwarder and a relay server run as three processes on loopback. Each turn sends the
same data directly and through the forwarder. CPU time is that of all three processes.
"""

from __future__ import annotations

import subprocess
import sys
import time
from dataclasses import dataclass

import psutil

from benchmarks.common.report import make_parser, print_table, ratio
from coterie.transport.control.channel import Inbox
from coterie.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.transport.control.port_forwarder import LOOPBACK, PortForwarder, open_listen_socket
from coterie.transport.data.relay import RelayServer, ServerTransport

MESSAGE_BYTES = 10_000_000
ARMS = ("direct", "forwarder")
DEADLINE_S = 120.0


@dataclass(frozen=True)
class Turn:
    megabytes_per_s: float
    cpu_s_per_gb: float


def run_server(key: str) -> None:
    """Receive the number of messages that each line on stdin names, and confirm them."""
    server = RelayServer([JoinKey.parse(key).agent_public], Inbox())
    print(server.address, flush=True)
    for line in sys.stdin:
        arm, num = line.split()
        for _ in range(int(num)):
            server.receive_message("mail", arm, DEADLINE_S)
        print("all", flush=True)


def run_forwarder(address: str) -> None:
    forwarder = PortForwarder(open_listen_socket(f"{LOOPBACK}:0"), 0)
    forwarder.forward_to_server(address)
    print(forwarder.endpoint, flush=True)
    sys.stdin.read()


def start(*words: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "benchmarks.sync.forwarder", *words]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def measure(num_turns: int, num_messages: int) -> dict[str, list[Turn]]:
    """Run both arms in turns, and discard the first turn."""
    join = CoordinatorKeys.make().join_key
    server = start("server", join.text())
    address = read_line(server)
    forwarder = start("forwarder", address)
    through = {"direct": "", "forwarder": read_line(forwarder)}
    lines = {arm: ServerTransport(address, join, arm, Inbox(), through[arm]) for arm in ARMS}
    processes = [psutil.Process(), *(psutil.Process(each.pid) for each in (server, forwarder))]
    turns: dict[str, list[Turn]] = {arm: [] for arm in ARMS}
    mail, asking = bytes(MESSAGE_BYTES), server.stdin
    assert asking is not None
    for number in range(num_turns + 1):
        for arm in ARMS if number % 2 else reversed(ARMS):
            before_s, cpu_s = time.perf_counter(), sum(sum(p.cpu_times()[:2]) for p in processes)
            print(arm, num_messages, file=asking, flush=True)
            for _ in range(num_messages):
                lines[arm].send_message("hub", "mail", mail)
            assert read_line(server) == "all"
            seconds = time.perf_counter() - before_s
            used_s = sum(sum(p.cpu_times()[:2]) for p in processes) - cpu_s
            num_bytes = num_messages * MESSAGE_BYTES
            if number:
                turns[arm].append(Turn(num_bytes / seconds / 1e6, used_s / num_bytes * 1e9))
    for process in (server, forwarder):
        process.kill()
        process.communicate()
    for line in lines.values():
        line.close()
    return turns


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--turns", type=int, default=12)
    parser.add_argument("--mb", type=int, default=200, help="megabytes per arm and turn")
    args = parser.parse_args()
    turns = measure(args.turns, max(1, args.mb * 1_000_000 // MESSAGE_BYTES))
    rows = []
    for direct, forwarded in zip(*turns.values(), strict=True):
        for name, (a, b) in {k: (v, vars(forwarded)[k]) for k, v in vars(direct).items()}.items():
            rows.append({"figure": name, "direct": a, "forwarded": b, "ratio": ratio(b, a)})
    print_table("Server transport, direct and through the forwarder", rows, "figure")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["server", key]:
            run_server(key)
        case ["forwarder", address]:
            run_forwarder(address)
        case _:
            main()
