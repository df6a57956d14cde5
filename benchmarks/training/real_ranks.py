"""Compare a DDP script as real ranks under `coterie up` with the same script under `torchrun`.

On hosts with CPU quotas of 4 : 2 : 1, Coterie places seven ranks. On two equal hosts, it places
two. `torchrun` has one rank on each host, and every rank has the same batch size. Coterie encrypts
its traffic, and its coordinator and agents count towards the quotas.

Both sides stay alive on their own copies of the hosts, and train in alternating turns that the
script times itself. The model is a transformer with 810,000 parameters. Needs root.
"""

from __future__ import annotations

import argparse
import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.common.ranks import await_all
from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.testbed import Bed, Host, testbed

SCRIPT = Path(__file__).resolve().with_name("scripts") / "timed_ddp.py"
SPEEDS = {"unequal": (4, 2, 1), "equal": (1, 1)}
STEPS_PER_TURN = {"unequal": 5, "equal": 10}
SIDES = ("torchrun", "coterie")
PORT, TIMEOUT_S = 7700, 600.0


class Side:
    """The hosts and programs of one launcher."""

    def __init__(self, name: str, bed: Bed, parent: Path) -> None:
        self.bed, self.folder = bed, parent / name
        self.hosts = [host for host in bed.hosts if host.startswith(name)]
        self.address = bed.address_of(self.hosts[0])
        self.programs: list[subprocess.Popen[str]] = []

    def start(self, host: str, module: str, *arguments: object) -> None:
        (home := self.folder / host).mkdir(parents=True)
        shutil.copy(SCRIPT, home)
        named = ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', host]
        argv = [*named, "env", "-C", home, sys.executable, "-m", module, *arguments]
        with (self.folder / f"{host}.log").open("w") as log:
            env = {"HOME": str(home), "COLUMNS": "200"}
            self.programs.append(self.bed.run(host, [*map(str, argv)], env, log, stderr=log))

    def output(self) -> str:
        return "\n".join(log.read_text() for log in sorted(self.folder.glob("*.log")))

    def wait_until(self, find: Callable[[], Any]) -> Any:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not (found := find()):
            if time.monotonic() > deadline_s or any(p.poll() is not None for p in self.programs):
                raise SystemExit(f"{self.folder.name} has failed or stalled:\n{self.output()}")
            time.sleep(0.1)
        return found

    def await_turn(self, turn: int) -> None:
        self.wait_until((self.folder / f"ready-{turn}").exists)

    def train(self, turn: int) -> Row:
        (self.folder / f"go-{turn}").touch()
        self.await_turn(turn + 1)
        return json.loads((self.folder / "turns.jsonl").read_text().splitlines()[turn])


def start_torchrun(side: Side, *arguments: object) -> None:
    """Start `torchrun`. Its quotas apply only after the warm-up, which saves time."""
    quotas = {host: side.bed.hosts[host].cores for host in side.hosts}
    for number, host in enumerate(side.hosts):
        side.bed.change(host, cores=1.0)
        options = [f"--nnodes={len(side.hosts)}", f"--node-rank={number}"]
        options += [f"--master-addr={side.address}", f"--master-port={PORT}"]
        side.start(host, "torch.distributed.run", *options, SCRIPT.name, side.folder, *arguments)
    side.await_turn(0)
    for host, cores in quotas.items():
        side.bed.change(host, cores=cores)


def start_coterie(side: Side, num_ranks: int, *arguments: object) -> None:
    first, *others = side.hosts
    options = ["--script-mode", "real-ranks", "--ranks", num_ranks, "--agents", 1]
    options += ["--wait", len(others), "--listen", f"{side.address}:{PORT}"]
    side.start(first, "coterie.cli", "up", *options, SCRIPT.name, side.folder, *arguments)
    join = side.wait_until(lambda: re.search(r"coterie (join \S+ --key .*)\n", side.output()))[1]
    for host in others:
        side.start(host, "coterie.cli", *shlex.split(join))
    side.await_turn(0)


def measure(case: str, args: argparse.Namespace) -> Iterator[Row]:
    speeds = SPEEDS[case]
    hosts = [
        Host(f"{side}-{number}", args.cores * speed / sum(speeds), args.mbit)
        for side in SIDES
        for number, speed in enumerate(speeds)
    ]
    with TemporaryDirectory() as folder, testbed(hosts) as bed:
        if bed.reservations:
            raise SystemExit(f"Run this benchmark as root: {'; '.join(bed.reservations)}.")
        for host in bed.hosts:
            bed.favour(host)
        torchrun, coterie = sides = [Side(name, bed, Path(folder)) for name in SIDES]
        progress(f"Starting torchrun on {case} hosts.")
        start_torchrun(torchrun, args.turns, STEPS_PER_TURN[case])
        progress(f"Starting Coterie on {case} hosts.")
        start_coterie(coterie, sum(speeds), args.turns, STEPS_PER_TURN[case])
        for turn in range(args.turns):
            results = {side: side.train(turn) for side in sides[:: (-1) ** turn]}
            ours, theirs = (results[side]["samples_per_s"] for side in (coterie, torchrun))
            progress(f"Coterie: {ours:.1f} samples/s, torchrun: {theirs:.1f} samples/s")
            yield {"hosts": case, **results[coterie], "÷ torchrun": ours / theirs}
        (coterie.folder / f"go-{args.turns}").touch()
        await_all(coterie.programs, coterie.output)


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--hosts", nargs="+", choices=SPEEDS, default=list(SPEEDS))
    parser.add_argument("--turns", type=int, default=12, help="turns of each side")
    parser.add_argument("--cores", type=float, default=1.6, help="the sum of one side's quotas")
    parser.add_argument("--mbit", type=float, default=1000, help="the link rate of each host")
    args = parser.parse_args()
    results = Results(args, [])
    for case in () if args.show else args.hosts:
        results.add(measure(case, args))
    print_table("A DDP script as real ranks", results.measured, "hosts")


if __name__ == "__main__":
    main()
