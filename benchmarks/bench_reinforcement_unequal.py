"""PPO on three agents at speeds of 4 : 2 : 1, one of them killed and returning, and on one alone.

    python benchmarks/bench_reinforcement_unequal.py [--seeds 5] [--arms three one] [--runs FOLDER]

`of_sum` is the steps per second of the passes in which all three took part, without tests, over
the sum of three learners that exchange nothing. These have the same parts of a core, take whole
batches, and run at the same time, since the machine's speed drifts. `computing` is the part of the
passes in which agents did not wait, weighted by their speeds. Runs that have ended in FOLDER are
not made again.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import numpy as np
from bench_reinforcement import EXAMPLES, spread

from coterie.config.job import Agents, Drill, load_job
from coterie.engines.launch import launch
from coterie.engines.processes.local_processes import THROTTLED_FRACTION
from coterie.machine.resources import granted_cores
from coterie.machine.throttle import CgroupThrottle
from coterie.runs.audit import audit
from coterie.runs.event_log import read

JOB = EXAMPLES / "acrobot.yaml"
NUM_COMPARED = 4  # passes whose returns are shown
ARMS: dict[str, dict[str, Any]] = {
    "three": {"until": {"epochs": 10.0}, "drill": Drill(kill="agent-1", at=0.22)},
    "one": {"until": {"epochs": float(NUM_COMPARED)}, "agents": Agents(local=1)},
}


def learn_alone(seed: int) -> None:
    """Print the time after each step on a whole batch, for ever."""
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
def learners_alone(seed: int, runs: Path) -> Iterator[None]:
    """One for each agent, at its speed; they end after the step that follows the block."""

    def await_step(path: Path) -> None:
        num_bytes = path.stat().st_size
        while path.stat().st_size == num_bytes:
            time.sleep(0.1)

    speeds, paths = load_job(JOB).agents.speeds, []
    runs.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        for number, speed in enumerate(speeds):
            cores = THROTTLED_FRACTION * granted_cores() * speed / sum(speeds)
            throttle = CgroupThrottle(f"alone-{number}", cores)
            stack.callback(throttle.close)
            paths.append(runs / f"alone-seed{seed}-{number}.txt")
            file = stack.enter_context(paths[-1].open("w"))
            command = [sys.executable, __file__, "--alone", str(seed)]
            process = stack.enter_context(subprocess.Popen(command, stdout=file))
            stack.callback(process.kill)
            await_step(paths[-1])
            throttle.apply(process.pid)
        yield
        for path in paths:
            await_step(path)


def steps_alone(seed: int, runs: Path, began_s: float, ended_s: float) -> float:
    """The steps that the learners alone took together in this time."""
    num_batches = 0.0
    for path in runs.glob(f"alone-seed{seed}-*.txt"):
        ends_s = np.loadtxt(path)
        num_batches += np.diff(np.interp([began_s, ended_s], ends_s, range(len(ends_s))))[0]
    return num_batches * load_job(JOB).batch


def events_of(arm: str, seed: int, runs: Path) -> list[Any]:
    """Of a run of the example's job."""
    name = f"{arm}-seed{seed}-run"
    for path in runs.glob(f"{name}*/events.jsonl"):
        if any(event.get("ok") for event in read(path)):
            return list(read(path))
    job = load_job(JOB, [f"name={name}", f"seed={seed}"])
    with learners_alone(seed, runs) if arm == "three" else nullcontext():
        result = launch(job.model_copy(update=ARMS[arm]), runs, None, lambda event: None)
    return list(read(result.folder / "events.jsonl"))


def speeds(events: list[Any], steps_per_pass: int, seed: int, runs: Path) -> dict[str, float]:
    """The speed of all three together, over the sum of their speeds: alone, and while computing."""
    work: list[Any] = []
    passes, began_s, has_all = [], 0.0, True
    for event in events:
        match event["kind"]:
            case "decision":
                began_s = began_s or event["time_s"]
            case "agent" if began_s:
                has_all = False
            case "committed":
                has_all &= len(event["leases"]) == 3
            case "work":
                work.append(event)
            case "scores":
                if has_all and len({each["member"] for each in work}) == 3:
                    passes.append((began_s, event["time_s"] - event["seconds"], work))
                began_s, has_all, work = event["time_s"], True, []
    num_steps = steps_per_pass * len(passes)
    return {
        "of_sum": num_steps / sum(steps_alone(seed, runs, a, b) for a, b, _ in passes),
        "computing": num_steps / sum((b - a) * computing_per_s(work) for a, b, work in passes),
    }


def computing_per_s(work: list[Any]) -> float:
    """The sum of the agents' speeds while they computed."""
    by_member = ([e for e in work if e["member"] == name] for name in {e["member"] for e in work})
    return sum(
        sum(e["num_samples"] for e in own) / sum(e["compute_s"] for e in own) for own in by_member
    )


def figures(arm: str, seed: int, runs: Path) -> dict[str, float]:
    """Returns by steps, and for several agents their speed and what became of the kill."""
    events = events_of(arm, seed, runs)
    steps = load_job(JOB).task.algorithm.kwargs["steps_per_epoch"]
    [summary] = (event for event in events if event["kind"] == "summary")
    found = {
        f"return after {event['epochs'] * steps:,} steps": event["metrics"]["return"]
        for event in events
        if event["kind"] == "scores" and event["epochs"] <= NUM_COMPARED
    }
    if summary["agents"] > 1:
        found |= {name: summary[name] for name in ("kills_survived", "rejoined")}
        found |= speeds(events, steps, seed, runs)
    return {**found, "each step counted once": audit(events).is_exact}


def main() -> None:
    """Run the arms in turn, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument("--runs", type=Path, metavar="FOLDER")
    parser.add_argument("--alone", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.alone is not None:
        learn_alone(options.alone)
    results: dict[str, list[dict[str, float]]] = {arm: [] for arm in options.arms}
    with tempfile.TemporaryDirectory() as folder:
        for seed in range(options.seeds):
            for arm, found in results.items():
                found.append(figures(arm, seed, options.runs or Path(folder)))
    print("| figure |", " | ".join(results), "|\n" + "|---" * (1 + len(results)) + "|")
    for name in dict.fromkeys(name for found in results.values() for name in found[0]):
        cells = (spread([run[name] for run in found if name in run]) for found in results.values())
        print(f"| {name} |", " | ".join(cells), "|")


if __name__ == "__main__":
    main()
