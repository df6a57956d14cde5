"""Decoupled DiLoCo beside its relatives under faults; predictions of asynchronous rounds.

    python -m benchmarks.sync.decoupled --parts faults         # virtual time
    python -m benchmarks.sync.decoupled --parts predictions    # virtual time
    python -m benchmarks.sync.decoupled --parts bed            # real processes; needs root

faults: four equal machines learn the same epochs by each strategy, with the same faults for each
seed. Goodput is samples learned a second, as a part of what the machines learn without exchanging;
uptime is the part of their time without a fault. predictions and bed: the first plan's round
beside what rounds then took, over speeds, links and local steps.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import date
from itertools import product
from pathlib import Path
from statistics import fmean, median
from typing import Any

import torch

from benchmarks import ROOT
from benchmarks.planner import auto_runs
from benchmarks.planner.analysis import met_s, plans
from benchmarks.planner.cells import hosts_of
from benchmarks.sync.decoupled_runs import BATCH, NUM_TRAIN, machines, play, random_faults
from benchmarks.testbed import testbed
from coterie.runs.audit import audit

Row = dict[str, Any]

ARMS = ("decoupled-diloco(32)", "diloco(32)", "streaming-diloco(32)", "asynchronous(32)")
FAULTS: Mapping[str, tuple[str, float, tuple[float, float]] | None] = {
    "none": None,  # else the kind, seconds between two, and the range of their lengths
    "kills": ("kill", 20.0, (5.0, 15.0)),
    "pauses": ("stop", 5.0, (0.5, 4.0)),
    "cut links": ("cut", 10.0, (1.0, 8.0)),
}
NUM_MACHINES, MBIT, LATENCY_S = 4, 2.0, 0.02  # the model takes 0.41 s in float32
NUM_EPOCHS, FAULTS_UNTIL_S = 4, 1000.0
TARGET = 2.45  # held-out loss, nats a character

PREDICTED = ("asynchronous(8)", "asynchronous(32)", "decoupled-diloco(16)", "decoupled-diloco(64)")
SPEEDS = {"equal": (1, 1, 1), "4:2:1": (2, 1, 0.5), "six": (2, 2, 1, 1, 1, 0.5)}
LINKS = {  # Mbit/s of the first machine and of the others, and the latency
    "fast": (100.0, 100.0, 0.001),
    "slow": (1.0, 1.0, 0.02),
    "very slow": (0.2, 0.2, 0.02),
    "one slow": (0.3, 10.0, 0.005),
    "far": (10.0, 10.0, 0.3),
}
BED_CELLS = (("small", "equal", 100.0), ("small", "4:2:1", 10.0), ("large", "equal", 100.0))
BED_ARMS, BED_S = ("asynchronous(16)", "decoupled-diloco(32)"), 12.0


def faults(said: argparse.Namespace) -> Iterator[Row]:
    """Every arm under every kind of fault."""
    world = machines([1.0] * NUM_MACHINES, [MBIT] * NUM_MACHINES, LATENCY_S)
    ideal_per_s = sum(device.samples_per_s(BATCH // NUM_MACHINES) for device in world.devices)
    for seed, name, arm in product(range(said.seeds), FAULTS, said.arms):
        how = FAULTS[name]
        injected = random_faults(how[0], world, seed, *how[1:], FAULTS_UNTIL_S) if how else []
        events = play(arm, world, seed, NUM_EPOCHS, injected).events
        books = audit([{"kind": "run", "num_train": NUM_TRAIN}, *events])
        if not books.is_exact or len(books.epochs) != NUM_EPOCHS:
            raise RuntimeError(f"expected {NUM_EPOCHS} exact epochs of {arm}, found {books}")
        began_s = next(e["time_s"] for e in events if e["kind"] == "decision")
        scores = [e for e in events if e["kind"] == "scores"]
        points = [(e["time_s"] - began_s, e["metrics"]["test_loss"]) for e in scores]
        seconds, ended_s = points[-1][0], scores[-1]["time_s"]
        down_s = [
            min(f.recover_after_s or 0, ended_s - f.at_s) for f in injected if f.at_s < ended_s
        ]
        yield {
            **{"faults": name, "arm": arm, "seed": seed, "num_faults": len(down_s)},
            "goodput": NUM_EPOCHS * NUM_TRAIN / seconds / ideal_per_s,
            "uptime": 1 - sum(down_s) / NUM_MACHINES / seconds,
            "loss": points[-1][1],
            "target_s": met_s(points, TARGET),
            "points": points,
        }


def predictions(said: argparse.Namespace) -> Iterator[Row]:
    """First plans in virtual time."""
    for arm, speeds, links in product(PREDICTED, SPEEDS, LINKS):
        first_mbit, mbit, latency_s = LINKS[links]
        rates = [first_mbit] + [mbit] * (len(SPEEDS[speeds]) - 1)
        events = play(arm, machines(SPEEDS[speeds], rates, latency_s), 0, 1).events
        first = next(event for event in events if event["kind"] == "decision")
        (plan,) = plans([first, *(event for event in events if event["kind"] == "work")])
        yield {"arm": arm, "cell": f"{speeds}, {links}", **plan}


def bed(said: argparse.Namespace) -> Iterator[Row]:
    """First plans of real runs, on the hosts and task of `bench_decide`."""
    for size, skew, mbit in BED_CELLS:
        with testbed(hosts_of(skew, mbit)) as made, auto_runs.warmed(made) as hosts:
            for arm in BED_ARMS:
                with tempfile.TemporaryDirectory(prefix="coterie-decoupled-") as folder:
                    run = auto_runs.to_target(hosts, Path(folder), (size, arm, 0), BED_S)
                for plan in run["plans"]:
                    yield {"arm": arm, "cell": f"{size}, {skew}, {mbit:g} Mbit/s", **plan}


def spread(values: Sequence[float | None], digits: int = 2) -> str:
    """The mean and range of some values, and how many are missing.

    >>> spread([1.0, 2.0, None], 1), spread([None])
    ('1.5 (1.0 to 2.0), 1 never', 'never')
    """
    known = [value for value in values if value is not None]
    if not known:
        return "never"
    text = f"{fmean(known):.{digits}f} ({min(known):.{digits}f} to {max(known):.{digits}f})"
    return text + (f", {len(values) - len(known)} never" if len(known) < len(values) else "")


def faults_table(rows: Sequence[Row]) -> Iterator[str]:
    """Means and ranges over seeds."""
    yield f"| faults | strategy | goodput | uptime | last loss | seconds to {TARGET} |"
    yield "|---|---|---|---|---|---|"
    for name, arm in dict.fromkeys((row["faults"], row["arm"]) for row in rows):
        own = [row for row in rows if (row["faults"], row["arm"]) == (name, arm)]
        goodput, loss = spread([r["goodput"] for r in own]), spread([r["loss"] for r in own], 3)
        uptime, target_s = fmean(r["uptime"] for r in own), [r["target_s"] for r in own]
        yield f"| {name} | `{arm}` | {goodput} | {uptime:.2f} | {loss} | {spread(target_s, 0)} |"


def predictions_table(rows: Sequence[Row]) -> Iterator[str]:
    """The error of each plan that was timed, and a summary for each arm."""
    timed = [row for row in rows if row["achieved_s"]]
    for arm in dict.fromkeys(row["arm"] for row in timed):
        own = [row for row in timed if row["arm"] == arm]
        errors = [row["promised_s"] / row["achieved_s"] - 1 for row in own]
        sizes = list(map(abs, errors))
        yield (
            f"{arm}: median error {median(sizes):.0%}, largest {max(sizes):.0%}, "
            f"{sum(size <= 0.2 for size in sizes)} of {len(sizes)} within 20%"
        )
        for row, error in zip(own, errors, strict=True):
            yield f"    {row['cell']}, {len(row['shares'])} members, {row['cause']}: {error:+.0%}"
    yield f"{len(rows) - len(timed)} plans had too few rounds to be timed"


PARTS: Mapping[str, tuple[Callable[..., Iterator[Row]], Callable[..., Iterator[str]]]] = {
    "faults": (faults, faults_table),
    "predictions": (predictions, predictions_table),
    "bed": (bed, predictions_table),
}


def main() -> None:
    """Measure, keep every number, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=["faults", "predictions"])
    parser.add_argument("--arms", nargs="+", default=ARMS, help="strategies under faults")
    parser.add_argument("--seeds", type=int, default=4, help="of weights, order and faults")
    results = ROOT / "benchmarks" / "results" / f"decoupled-{date.today():%Y%m%d}.json"
    parser.add_argument("--results", type=Path, default=results, help="other parts stay in it")
    said = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for part in said.parts:
        measure, table = PARTS[part]
        rows = list(measure(said))
        kept = json.loads(said.results.read_text()) if said.results.exists() else {}
        said.results.write_text(json.dumps({**kept, part: rows}) + "\n")
        print(f"\n{part}, {'real processes' if part == 'bed' else 'virtual time'}\n")
        print("\n".join(table(rows)), flush=True)


if __name__ == "__main__":
    main()
