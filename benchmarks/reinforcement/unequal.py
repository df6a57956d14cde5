"""Compare PPO on one agent with three agents at speeds of 4 : 2 : 1, one of which is killed.

`of_sum` divides the steps per second of all three agents by those of three independent learners.
These
have the same CPU quotas and run at the same time, because the machine's speed drifts. Evaluations
are
left out for synchronous agents, which pause for them. Runs that have finished in the folder of
`--runs` are reused. Needs root.
"""

from __future__ import annotations

import argparse
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.report import make_parser, print_table
from benchmarks.reinforcement.solve import EXAMPLES
from coterie.config.job import Agents, Drill, load_job
from coterie.engines.processes.local_processes import THROTTLED_FRACTION
from coterie.launch.start.choose_trainer import launch
from coterie.machine.limits.resources import granted_cores
from coterie.machine.limits.throttle import CgroupThrottle
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import read

JOB = EXAMPLES / "acrobot.yaml"
GOAL, NUM_COMPARED = -100.0, 6  # the target return, and the epochs of the single agent
THREE: dict[str, Any] = {"until": {"epochs": 20.0}, "drill": Drill(kill="agent-1", at=0.11)}
OVERLAP = "chain(Every(4, overlap=1), Reduce(), Outer(0.7, 0.5, nesterov=True))"
ARMS: dict[str, dict[str, Any]] = {
    "auto": THREE,
    "overlap": {**THREE, "until": {"epochs": 21.0}, "score_every": 3, "strategy": OVERLAP},
    "asynchronous": {**THREE, "strategy": "asynchronous(2)"},
    "one": {"until": {"epochs": float(NUM_COMPARED)}, "agents": Agents(local=1)},
}
Interval = tuple[float, float]


def learn_alone(seed: int) -> None:
    """Train forever, and print the time after each step."""
    import torch

    from coterie.training.job_setup import setup_from_job
    from coterie.training.learner import ModelLearner

    torch.set_num_threads(1)
    job = load_job(JOB, [f"seed={seed}"])
    learner = ModelLearner(setup_from_job(job, "cpu"))
    while True:
        learner.step(list(range(job.batch)))
        print(time.time(), flush=True)


@contextmanager
def learners_alone(seed: int, folder: Path) -> Iterator[None]:
    """Run one independent learner per agent, at that agent's speed, during the block."""

    def await_step(path: Path, process: subprocess.Popen[bytes]) -> None:
        num_bytes = path.stat().st_size
        while path.stat().st_size == num_bytes:
            if process.poll() is not None:
                raise RuntimeError(f"An independent learner exited with code {process.returncode}.")
            time.sleep(0.1)

    speeds, learners = load_job(JOB).agents.speeds, []
    folder.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        for number, speed in enumerate(speeds):
            cores = THROTTLED_FRACTION * granted_cores() * speed / sum(speeds)
            throttle = CgroupThrottle(f"alone-{number}", cores)
            stack.callback(throttle.close)
            path = folder / f"{number}.txt"
            file = stack.enter_context(path.open("w"))
            command = [
                sys.executable,
                "-m",
                "benchmarks.reinforcement.unequal",
                "--alone",
                str(seed),
            ]
            process = stack.enter_context(subprocess.Popen(command, stdout=file))
            stack.callback(process.kill)
            learners.append((path, process))
            await_step(path, process)
            throttle.apply(process.pid)
        yield
        for path, process in learners:
            await_step(path, process)


def steps_alone(folder: Path, interval: Interval) -> float:
    """Return the total steps that the independent learners took in an interval."""
    num_batches = 0.0
    for path in folder.glob("*.txt"):
        ends_s = np.loadtxt(path)
        num_batches += np.diff(np.interp(interval, ends_s, range(len(ends_s))))[0]
    return num_batches * load_job(JOB).batch


def events_of(arm: str, seed: int, runs: Path) -> list[Any]:
    name = f"{arm}-seed{seed}-run"
    for path in runs.glob(f"{name}*/events.jsonl"):
        if any(event.get("ok") for event in read(path)):
            return list(read(path))
    job = load_job(JOB, [f"name={name}", f"seed={seed}"])
    with nullcontext() if arm == "one" else learners_alone(seed, runs / f"{arm}-seed{seed}-alone"):
        result = launch(job.model_copy(update=ARMS[arm]), runs, None, lambda event: None)
    return list(read(result.folder / "events.jsonl"))


def whole_epochs(
    events: list[Any], never_waiting: bool = False
) -> Iterator[tuple[Interval, float]]:
    """Yield the interval and steps of each epoch in which all three agents took part.

    With `never_waiting`, the steps are those that the agents would have taken without any waiting.
    """
    began_s, has_all, work = 0.0, True, []
    for event in events:
        match event["kind"]:
            case "decision":
                began_s = began_s or event["time_s"]
            case "agent" if began_s:
                has_all = False
            case "work":
                work.append(event)
            case "scores":
                if has_all and len({each["member"] for each in work}) == 3:
                    interval = began_s, event["time_s"] - event["seconds"]
                    num = sum(each["num_samples"] for each in work)
                    per_s = {e["member"]: e["num_samples"] / e["compute_s"] for e in work}
                    most = sum(per_s.values()) * (interval[1] - interval[0])
                    yield interval, most if never_waiting else num
                began_s, has_all, work = event["time_s"], True, []


def times_with_all(events: list[Any]) -> Iterator[tuple[Interval, float]]:
    """Yield the interval and steps before the kill and after the return, for asynchronous runs."""
    began_s = next(event["time_s"] for event in events if event["kind"] == "decision")
    lost_s = next(event["time_s"] for event in events if event["kind"] == "fault")
    back_s = next(event["time_s"] for event in events if event.get("state") == "rejoined")
    for first_s, last_s in ((began_s, lost_s), (back_s, math.inf)):
        reports: dict[str, list[Any]] = {}
        for event in events:
            if event["kind"] == "work" and first_s < event["time_s"] < last_s:
                reports.setdefault(event["member"], []).append(event)
        # Steps are known only once reported, so the interval lies between each agent's reports.
        interval = (
            max(own[0]["time_s"] for own in reports.values()),
            min(own[-1]["time_s"] for own in reports.values()),
        )
        num_steps = 0.0
        for own in reports.values():
            times_s, counts = zip(*((e["time_s"], e["num_samples"]) for e in own), strict=True)
            num_steps += np.diff(np.interp(interval, times_s, np.cumsum(counts)))[0]
        if len(reports) == 3 and interval[0] < interval[1]:
            yield interval, num_steps


def returns_by_steps(events: list[Any]) -> Iterator[tuple[int, float]]:
    """Yield the steps so far and the return for each evaluation."""
    num_reported, batch = 0, events[0]["batch"]
    for event in events:
        if event["kind"] == "work":
            num_reported += event["num_samples"]
        elif event["kind"] == "scores":
            yield num_reported or event["steps"] * batch, event["metrics"]["return"]


def figures(arm: str, seed: int, runs: Path) -> dict[str, float]:
    events = events_of(arm, seed, runs)
    [summary] = (event for event in events if event["kind"] == "summary")
    steps, returns = np.transpose(list(returns_by_steps(events)))
    found = {
        f"steps to a return of {GOAL:g}": min(steps[returns >= GOAL], default=math.inf),
        **{f"return after {num:,}": np.interp(num, steps, returns) for num in (49_152, 98_304)},
    }
    if summary["agents"] > 1:
        found |= {name: summary[name] for name in ("kills_survived", "rejoined")}
        timed = list((times_with_all if arm == "asynchronous" else whole_epochs)(events))
        alone = runs / f"{arm}-seed{seed}-alone"
        num_alone = sum(steps_alone(alone, interval) for interval, _ in timed)
        found["of_sum"] = sum(num for _, num in timed) / num_alone
        if arm == "auto":
            found["never waiting"] = sum(num for _, num in whole_epochs(events, True)) / num_alone
    return {**found, "each step counted once": audit(events).is_exact}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument("--runs", type=Path, metavar="FOLDER")
    parser.add_argument("--alone", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.alone is not None:
        learn_alone(options.alone)
    with tempfile.TemporaryDirectory() as folder:
        rows = [
            {"arm": arm, **figures(arm, seed, options.runs or Path(folder))}
            for seed in range(options.seeds)
            for arm in options.arms
        ]
    print_table("PPO on unequal agents", rows, "arm")


if __name__ == "__main__":
    main()
