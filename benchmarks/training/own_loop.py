"""Compare a training script under Coterie with DDP on unequal agents, and with plain Python alone.

On three agents with CPU quotas of 4 : 2 : 1, the arms are three independent processes (`solo`), DDP
under torchrun, and `coterie run` with its defaults and with a declared reduction. Throughput is
measured in the steady state, from the model's forward passes. The machine's speed drifts between
arms, so a reference script runs alongside, and ratios are corrected by its speed. Needs root.

On one device, the script runs without Coterie, with `coterie.join()`, and as the only agent of a
run.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from coterie.machine.limits.resources import granted_cores
from coterie.machine.limits.throttle import THROTTLED_FRACTION, Throttle, make_throttles
from coterie.runs.log.event_log import read

SCRIPTS = Path(__file__).resolve().with_name("scripts")
SPEEDS = (4, 2, 1)
WARM_UP_S = 20.0  # covers planning, DDP's bucket rebuild and lazy imports
MEASURE_S = 40.0
START_S = 180.0  # limit for the first step
NUM_STEPS = 60  # timed steps on one device
SKIPPED = 5  # warm-up steps before them
POLL_S = 0.2
REFERENCE_CORES = 0.3
ARMS = ("solo", "ddp", "ours", "ours, declared")
ALONE = ("plain", "joined", "run --agents 1")


@dataclass(frozen=True)
class Pass:
    """A forward pass of a training loop."""

    time_s: float
    cpu_s: float  # CPU time of the process so far
    rank: int
    num: int


def passes(folder: Path) -> dict[int, list[Pass]]:
    """Read the passes of each process by pid, ignoring an incomplete last line."""
    found = {}
    for path in folder.glob("*.jsonl"):
        lines = path.read_text().splitlines(keepends=True)
        told = [Pass(**json.loads(line)) for line in lines if line.endswith("\n")]
        if told:
            found[int(path.stem)] = told
    return found


def within(told: Sequence[Pass], start_s: float, stop_s: float) -> list[Pass]:
    return [each for each in told if start_s <= each.time_s <= stop_s]


def per_s(told: Sequence[Pass]) -> float:
    """Return the samples per second of one process between its first and last pass.

    >>> per_s([Pass(t, 0.0, 0, 10) for t in (1.0, 3.0, 5.0)])
    5.0
    """
    return sum(each.num for each in told[:-1]) / (told[-1].time_s - told[0].time_s)


def busy(told: Sequence[Pass]) -> float:
    """Return the CPU seconds per second of one process between its first and last pass."""
    return (told[-1].cpu_s - told[0].cpu_s) / (told[-1].time_s - told[0].time_s)


# -- unequal agents ------------------------------------------------------------------------------


@contextmanager
def running(argv: Sequence[str], folder: Path, **env: str) -> Iterator[subprocess.Popen[bytes]]:
    known = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "OWN_LOOP_METER": str(folder)}
    with (folder / "words").open("ab") as words:
        program = subprocess.Popen(
            argv,
            env={**os.environ, **known, **env},
            cwd=SCRIPTS,
            stdout=words,
            stderr=words,
            start_new_session=True,
        )
    try:
        yield program
    finally:
        if program.poll() is None:
            os.killpg(program.pid, signal.SIGINT)
        try:
            program.wait(timeout=30.0)
        except subprocess.TimeoutExpired:
            os.killpg(program.pid, signal.SIGKILL)
            program.wait()


def await_first(folder: Path, num: int, programs: Sequence[subprocess.Popen[bytes]]) -> list[int]:
    """Wait until `num` processes have called the model, and return their pids by rank."""
    limit_s = time.monotonic() + START_S
    while len(told := passes(folder)) < num:
        if time.monotonic() > limit_s or any(program.poll() is not None for program in programs):
            words = (folder / "words").read_text()[-2000:]
            raise RuntimeError(f"Only {len(told)} of {num} processes started to train:\n{words}")
        time.sleep(POLL_S)
    return sorted(told, key=lambda pid: told[pid][0].rank)


@contextmanager
def quotas() -> Iterator[list[Throttle]]:
    """Create the CPU quotas that `agents.speeds: [4, 2, 1]` would give to agents."""
    granted = THROTTLED_FRACTION * granted_cores()
    shares = {f"rank-{i}": granted * s / sum(SPEEDS) for i, s in enumerate(SPEEDS)}
    made = [throttle for throttle in make_throttles(shares).values() if throttle is not None]
    if any(throttle.duty.fraction < 1 for throttle in made):
        raise SystemExit("Control groups are not writable. Run this benchmark as root.")
    yield made
    for throttle in made:
        throttle.close()


@dataclass
class Group:
    """The measurements of one arm."""

    per_s: list[float]  # samples per second of each process
    busy: list[float]  # CPU seconds per second of each process
    window_s: tuple[float, float]
    strategies: list[str] = field(default_factory=list)  # in order of first use
    shares: Mapping[str, int] = field(default_factory=dict)


def metered(folder: Path) -> Group:
    time.sleep(WARM_UP_S)
    start_s = time.monotonic()
    time.sleep(MEASURE_S)
    stop_s = time.monotonic()
    windows = [within(told, start_s, stop_s) for told in passes(folder).values()]
    at_work = [window for window in windows if window]  # idle agents compute nothing
    return Group([*map(per_s, at_work)], [*map(busy, at_work)], (start_s, stop_s))


def throttled(starts: Sequence[Sequence[str]], folder: Path) -> Group:
    """Measure an arm whose processes get their quotas once they train, as agents do."""
    with quotas() as made:
        programs = []
        try:
            for rank, argv in enumerate(starts):
                entered = running(argv, folder, **({"RANK": str(rank)} if len(starts) > 1 else {}))
                programs.append((entered, entered.__enter__()))
            pids = await_first(folder, len(SPEEDS), [program for _, program in programs])
            for throttle, pid in zip(made, pids, strict=True):
                throttle.apply(pid)
            return metered(folder)
        finally:
            for entered, _ in programs:
                entered.__exit__(None, None, None)


def solo(folder: Path) -> Group:
    return throttled([[sys.executable, "ours.py"]] * len(SPEEDS), folder)


def ddp(folder: Path) -> Group:
    words = ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={len(SPEEDS)}"]
    return throttled([[sys.executable, *words, "ddp.py"]], folder)


def ours(folder: Path, *options: str) -> Group:
    words = ["-m", "coterie.cli", "run", "--agents", str(len(SPEEDS)), *options]
    words += ["--set", f"agents.speeds={list(SPEEDS)}", "--runs", str(folder), "--json", "ours.py"]
    with running([sys.executable, *words], folder) as program:
        await_first(folder, 1, [program])
        group = metered(folder)
    events = read(folder / "ours" / "events.jsonl")
    decisions = [event for event in events if event["kind"] == "decision"]
    group.strategies = list(dict.fromkeys(d["chosen"]["strategy"] for d in decisions))
    group.shares = decisions[-1]["chosen"]["shares"]
    return group


RUN: Mapping[str, Callable[[Path], Group]] = {
    "solo": solo,
    "ddp": ddp,
    "ours": ours,
    "ours, declared": lambda folder: ours(folder, "--set", "loss_reduction=mean"),
}


@contextmanager
def reference() -> Iterator[Callable[[float, float], float]]:
    """Run the reference script, and yield a function that returns its speed in an interval."""
    (throttle,) = make_throttles({"reference": REFERENCE_CORES}).values()
    assert throttle is not None
    with (
        closing(throttle),
        tempfile.TemporaryDirectory() as name,
        running([sys.executable, "plain.py"], Path(name)) as program,
    ):
        (pid,) = await_first(Path(name), 1, [program])
        throttle.apply(pid)

        def speed(start_s: float, stop_s: float) -> float:
            window = within(passes(Path(name))[pid], start_s, stop_s)
            return per_s(window) / busy(window)

        yield speed


def unequal() -> dict[str, Any]:
    found = {}
    with reference() as speed:
        for arm in ARMS:
            with tempfile.TemporaryDirectory() as name:
                group = RUN[arm](Path(name))
            found[arm] = vars(group) | {"reference_per_s": speed(*group.window_s)}
            progress(f"{arm}: {sum(group.per_s):.1f} samples/s {group.strategies}")
    return found


# -- one device ----------------------------------------------------------------------------------


def alone(turn: int) -> dict[str, Any]:
    order = [*ALONE[turn % len(ALONE) :], *ALONE[: turn % len(ALONE)]]
    return {arm: _steps(arm) for arm in order}


def _steps(arm: str) -> dict[str, float]:
    """Measure the wall and CPU seconds per step after a warm-up."""
    wanted = SKIPPED + NUM_STEPS + 1
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        run = ["-m", "coterie.cli", "run", "--agents", "1", "--runs", name, "ours.py"]
        words = {"plain": ["plain.py"], "joined": ["ours.py"]}.get(arm, run)
        with running([sys.executable, *words], folder) as program:
            await_first(folder, 1, [program])
            while len(told := next(iter(passes(folder).values()))) < wanted:
                if program.poll() is not None:
                    raise RuntimeError((folder / "words").read_text()[-2000:])
                time.sleep(POLL_S)
    first, last = told[SKIPPED], told[wanted - 1]
    return {
        "wall_s": (last.time_s - first.time_s) / NUM_STEPS,
        "cpu_s": (last.cpu_s - first.cpu_s) / NUM_STEPS,
    }


def report(measured: Sequence[Row]) -> None:
    rows = []
    for arms in (row["arms"] for row in select(measured, part="unequal")):
        speeds = {arm: sum(each["per_s"]) / each["reference_per_s"] for arm, each in arms.items()}
        for arm, speed in speeds.items():
            ratios = {
                "÷ sum of solo speeds": speed / speeds["solo"],
                "÷ DDP": speed / speeds["ddp"],
            }
            rows.append({"arm": arm, **ratios, "strategies": arms[arm]["strategies"]})
    print_table("Throughput on unequal agents", rows, "arm")
    rows = [
        {"arm": arm, **{key: value / row["arms"]["plain"][key] for key, value in costs.items()}}
        for row in select(measured, part="alone")
        for arm, costs in row["arms"].items()
    ]
    print_table("Time per step on one device, relative to the plain script", rows, "arm")


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--repeats", type=int, default=3, help="repetitions on unequal agents")
    parser.add_argument("--pairs", type=int, default=10, help="repetitions on one device")
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        results.add({"part": "unequal", "arms": unequal()} for _ in range(args.repeats))
        results.add({"part": "alone", "arms": alone(turn)} for turn in range(args.pairs))
    report(results.measured)


if __name__ == "__main__":
    main()
