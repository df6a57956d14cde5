"""PPO on three agents at speeds of 4 : 2 : 1, one of them killed and returning, and on one alone.

    python benchmarks/bench_reinforcement_unequal.py [--seeds 5] [--arms three one] [--runs FOLDER]

`of_sum` is the steps per second of the passes in which all three took part, without tests, over
the sum of what each reached alone on whole batches when the run began. `computing` is the part of
these passes in which agents did not wait, weighted by their speeds; it does not depend on how the
machine's speed drifts. Runs that have ended in FOLDER are not made again.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from typing import Any

from bench_reinforcement import EXAMPLES, spread

from coterie.config.job import Agents, Drill, load_job
from coterie.engines.launch import launch
from coterie.runs.audit import audit
from coterie.runs.event_log import read

JOB = EXAMPLES / "acrobot.yaml"
NUM_COMPARED = 4  # passes whose returns are shown
ARMS: dict[str, dict[str, Any]] = {
    "three": {"until": {"epochs": 10.0}, "drill": Drill(kill="agent-1", at=0.22)},
    "one": {"until": {"epochs": float(NUM_COMPARED)}, "agents": Agents(local=1)},
}


def events_of(arm: str, seed: int, runs: Path) -> list[Any]:
    """Of a run of the example's job."""
    name = f"{arm}-seed{seed}-run"
    for path in runs.glob(f"{name}*/events.jsonl"):
        if any(event.get("ok") for event in read(path)):
            return list(read(path))
    job = load_job(JOB, [f"name={name}", f"seed={seed}"])
    result = launch(job.model_copy(update=ARMS[arm]), runs, None, lambda event: None)
    return list(read(result.folder / "events.jsonl"))


def speeds(events: list[Any], steps_per_pass: int) -> dict[str, float]:
    """The speed of all three together, over the sum of their speeds: alone, and while computing."""
    alone_per_s: dict[str, float] = {}
    work: list[Any] = []
    passes, began_s, has_all = [], 0.0, True
    for event in events:
        match event["kind"]:
            case "measured":
                alone_per_s.setdefault(event["member"], event["solo_per_s"])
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
                    passes.append((event["time_s"] - began_s - event["seconds"], work))
                began_s, has_all, work = event["time_s"], True, []
    num_steps = steps_per_pass * len(passes)
    return {
        "of_sum": num_steps / sum(seconds for seconds, _ in passes) / sum(alone_per_s.values()),
        "computing": num_steps / sum(seconds * computing_per_s(work) for seconds, work in passes),
    }


def computing_per_s(work: list[Any]) -> float:
    """The sum of the agents' speeds while they computed."""
    by_member = ([e for e in work if e["member"] == name] for name in {e["member"] for e in work})
    return sum(
        sum(e["num_samples"] for e in own) / sum(e["compute_s"] for e in own) for own in by_member
    )


def figures(events: list[Any]) -> dict[str, float]:
    """Returns by steps, and for several agents their speed and what became of the kill."""
    steps = load_job(JOB).task.algorithm.kwargs["steps_per_epoch"]
    [summary] = (event for event in events if event["kind"] == "summary")
    found = {
        f"return after {event['epochs'] * steps:,} steps": event["metrics"]["return"]
        for event in events
        if event["kind"] == "scores" and event["epochs"] <= NUM_COMPARED
    }
    if summary["agents"] > 1:
        found |= {name: summary[name] for name in ("kills_survived", "rejoined")}
        found |= speeds(events, steps)
    return {**found, "each step counted once": audit(events).is_exact}


def main() -> None:
    """Run the arms in turn, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument("--runs", type=Path, metavar="FOLDER")
    options = parser.parse_args()
    results: dict[str, list[dict[str, float]]] = {arm: [] for arm in options.arms}
    with tempfile.TemporaryDirectory() as folder:
        for seed in range(options.seeds):
            for arm, found in results.items():
                found.append(figures(events_of(arm, seed, options.runs or Path(folder))))
    print("| figure |", " | ".join(results), "|\n" + "|---" * (1 + len(results)) + "|")
    for name in dict.fromkeys(name for found in results.values() for name in found[0]):
        cells = (spread([run[name] for run in found if name in run]) for found in results.values())
        print(f"| {name} |", " | ".join(cells), "|")


if __name__ == "__main__":
    main()
