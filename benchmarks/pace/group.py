"""Measure how a group of sleeping accelerators starts and changes. Needs root.

`starts` counts the rounds from being ready to training, for eight equal hosts on busy cores.
`pauses` finds the longest pause of the others when a host joins, is useless, is killed or leaves.
`coordinator` measures the coordinator's share of a core while 16 hosts train.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import psutil

from benchmarks import ROOT
from benchmarks.common.report import Row, make_parser, print_table, progress, select
from benchmarks.pace import analysis, device, runs
from benchmarks.pace.forked_hosts import ForkedCluster, prepare_forks
from benchmarks.pace.shapes import SHAPES, Cell

COORDINATOR_MODULE = "coterie.launch.processes.coordinator_process"
POLL_S = 0.25
USELESS_SPEED = 0.02
WORK_PER_HOST_S = 225  # Eight hosts share 30 minutes of steps.
NUM_EPOCHS = 3


class LiveRun:
    """A run that is watched through its logs."""

    def __init__(self, hosts: runs.Cluster, cell: Cell, timeout_s: float) -> None:
        self.hosts = hosts
        self.began_s = time.time()
        self.commands = {"host0": runs.start_leader(hosts, cell)}
        self._timeout_s = timeout_s

    def add(self, names: Sequence[str]) -> None:
        self.commands |= {name: runs.start_joiner(self.hosts, name) for name in names}

    def events(self, kind: str, **fields: str) -> list[Row]:
        logged = runs.read_lines(*self.hosts.work("host0").glob("runs/*/events.jsonl"))
        return select(logged, kind=kind, **fields)

    def plan(self) -> Row:
        return self.events("decision")[-1]["chosen"]

    def work(self, name: str) -> list[Row]:
        return runs.read_lines(self.hosts.folder / f"{name}.device.jsonl")

    def first_step_s(self, name: str) -> float:
        """Return when a host began to train, or infinity. Earlier passes are probes."""
        plans = (e for e in self.events("decision") if agent_of(name) in e["chosen"]["shares"])
        planned_s = next((each["time_s"] for each in plans), math.inf)
        steps = select(analysis.useful_work(self.work(name), planned_s), kind="forward")
        return steps[0]["start_s"] if steps else math.inf

    def wait_until(self, condition: Callable[[], object], awaited: str) -> None:
        deadline_s = time.monotonic() + self._timeout_s
        while not condition():
            if time.monotonic() > deadline_s:
                raise runs.RunFailed(
                    f"Waited {self._timeout_s:g} s for {awaited}. Pass --keep, and check the logs."
                )
            time.sleep(POLL_S)

    def await_training(self, names: Sequence[str]) -> None:
        self.wait_until(
            lambda: all(self.first_step_s(name) < math.inf for name in names), "all hosts to train"
        )

    def await_round(self) -> None:
        """Wait until an exchange that begins after this call has been committed."""
        last = max((each["first_round"] for each in self.events("block")), default=0)
        self.wait_until(
            lambda: any(each["first_round"] > last for each in self.events("committed")), "a round"
        )

    def longest_pause_s(self, name: str, since_s: float, until_s: float) -> float:
        spans = analysis.merged([*map(analysis.span_of, self.work(name)), (until_s, math.inf)])
        gaps = ((stop_s, start_s) for (_, stop_s), (start_s, _) in pairwise(spans))
        return max((high - low for low, high in gaps if high > since_s), default=0.0)


def agent_of(host: str) -> str:
    return "agent-0" if host == "host0" else host


def make_cell(args: argparse.Namespace, num_hosts: int) -> Cell:
    shape = SHAPES[args.shape]
    num_steps = round(max(8, num_hosts) * WORK_PER_HOST_S / shape.step_s / NUM_EPOCHS)
    sizes = num_hosts, num_steps * shape.batch, NUM_EPOCHS
    return Cell(args.shape, "coterie", *sizes, shrink=args.shrink, settings=tuple(args.set))


@contextmanager
def live_run(cell: Cell, args: argparse.Namespace) -> Iterator[LiveRun]:
    setup = runs.Setup(ROOT, ROOT / "build/pace", Path(sys.executable), args.timeout_s, args.keep)
    with ExitStack() as stack:
        folder = stack.enter_context(runs.run_folder(cell, setup))
        hosts = stack.enter_context(runs.cluster(cell, setup, folder, ForkedCluster))
        runs.install(hosts, cell, runs.data_folder(cell, setup))
        yield LiveRun(hosts, cell, args.timeout_s)


@contextmanager
def busy_cores() -> Iterator[None]:
    with ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            loop = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(loop.kill)
        yield


def measure_start(args: argparse.Namespace, seed: int) -> Iterator[Row]:
    cell = replace(make_cell(args, 8), seed=seed)
    with live_run(cell, args) as run:
        run.add(cell.names[1:])
        with busy_cores():
            run.await_training(cell.names)
        ready_s = {e["member"]: e["time_s"] for e in reversed(run.events("agent", state="ready"))}
        wait_s = max(run.first_step_s(name) - ready_s[agent_of(name)] for name in cell.names)
        yield {
            "case": "the host that waits longest",
            "rounds_to_training": wait_s / run.plan()["round_s"],
            "ready_to_training_s": wait_s,
            "round_s": run.plan()["round_s"],
            "plans": len(run.events("decision")),
        }


def measure_pauses(args: argparse.Namespace, seed: int) -> Iterator[Row]:
    speeds = (1.0, 1.0, 1.0, 1.0, USELESS_SPEED)
    settings = ("agents.remote=2", *args.set)
    cell = replace(make_cell(args, len(speeds)), seed=seed, speeds=speeds, settings=settings)
    shape = SHAPES[cell.shape]
    with live_run(cell, args) as run:

        def finish(case: str, others: Sequence[str]) -> Row:
            nonlocal since_s
            run.await_round()
            until_s = time.time()
            pause_s = max(run.longest_pause_s(name, since_s, until_s) for name in others)
            since_s = until_s
            step_s = device.step_s(shape.step_s, run.plan()["shares"]["agent-0"] / shape.batch)
            return {"case": case, "longest_pause_s": pause_s, "goal_s": max(0.3, 2 * step_s)}

        def await_plan(name: str, is_present: bool) -> None:
            def is_planned() -> bool:
                devices = run.events("decision")[-1]["world"]["devices"]
                return bool(select(devices, name=name)) == is_present

            run.wait_until(is_planned, f"a plan that follows the change of {name}")

        run.add(cell.names[1:3])
        run.await_training(cell.names[:3])
        since_s = time.time()
        run.add(["host3"])
        run.await_training(["host3"])
        yield finish("a host joins", cell.names[:3])
        run.add(["host4"])
        await_plan("host4", is_present=True)
        yield finish("a useless host joins", cell.names[:4])
        run.hosts.signal_programs("host3", signal.SIGKILL)
        await_plan("host3", is_present=False)
        yield finish("a host is killed", cell.names[:3])
        run.commands["host2"].terminate()
        await_plan("host2", is_present=False)
        yield finish("a host leaves after SIGTERM", cell.names[:2])


def measure_coordinator(args: argparse.Namespace, seed: int) -> Iterator[Row]:
    cell = replace(make_cell(args, 16), seed=seed, settings=("agents.use_all=true", *args.set))
    with live_run(cell, args) as run:
        run.add(cell.names[1:])
        run.await_training(cell.names)
        children = psutil.Process(run.commands["host0"].pid).children(recursive=True)
        process = next(each for each in children if COORDINATOR_MODULE in each.cmdline())
        since_s = run.began_s
        before_s = 0.0
        for case, seconds in (("the start", 0.0), ("training", args.seconds)):
            time.sleep(seconds)
            cpu_s = sum(process.cpu_times()[:2])
            cores = (cpu_s - before_s) / (time.time() - since_s)
            yield {
                "case": case,
                "cores": cores,
                "rounds": len(run.events("committed")),
                "suspected": len(run.events("agent", state="suspected")),
            }
            since_s = time.time()
            before_s = cpu_s


ROWS = {"starts": measure_start, "pauses": measure_pauses, "coordinator": measure_coordinator}


def main() -> None:
    parser = make_parser(__doc__)
    add = parser.add_argument
    add("row", choices=ROWS)
    add("--runs", type=int, help="by default 20 starts, and one run of the other rows")
    add("--shape", choices=("lora", "resnet"), default="lora")
    add("--shrink", type=int, default=8, help="divide parameters, pixels and link rates by this")
    add("--seconds", type=float, default=30.0, help="of training in the row `coordinator`")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a key of Coterie's job")
    add("--timeout-s", type=float, default=90.0, help="of each wait")
    add("--keep", type=Path, help="copy each run's logs to this folder")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # This also removes the hosts.
    prepare_forks()
    rows = []
    num_failed = 0
    for seed in range(args.runs or (20 if args.row == "starts" else 1)):
        try:
            for row in ROWS[args.row](args, seed):
                progress(str(row))
                rows.append(row)
        except runs.RunFailed as error:
            progress(str(error))
            num_failed += 1
    print_table(args.row.capitalize(), rows, "case")
    if num_failed:
        raise SystemExit(f"{num_failed} runs failed, and are missing from the table.")


if __name__ == "__main__":
    main()
