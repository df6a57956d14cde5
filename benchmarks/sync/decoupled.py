"""Compare Decoupled DiLoCo with related strategies under faults, and check predicted round times.

faults: Four equal machines train in virtual time, with the same faults for every strategy. Goodput
is the throughput as a fraction of that without communication. Uptime is the fraction of time
without a fault.

predictions, bed: The predicted duration of a round is compared with the achieved one, in virtual
time and with real processes. The part `bed` needs root.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator, Mapping
from itertools import product
from pathlib import Path

import torch

from benchmarks.common.report import Results, Row, make_parser, print_table, ratio, select
from benchmarks.planner import auto_runs
from benchmarks.planner.analysis import met_s, plans
from benchmarks.planner.cells import hosts_of
from benchmarks.sync.decoupled_runs import BATCH, NUM_TRAIN, machines, play, random_faults
from benchmarks.testbed import testbed
from coterie.runs.log.audit import audit

ARMS = ("decoupled-diloco(32)", "diloco(32)", "streaming-diloco(32)", "asynchronous(32)")
FAULTS: Mapping[str, tuple[str, float, tuple[float, float]] | None] = {
    "none": None,  # others: the kind, the mean interval and the range of durations, in seconds
    "kills": ("kill", 20.0, (5.0, 15.0)),
    "pauses": ("stop", 5.0, (0.5, 4.0)),
    "cut links": ("cut", 10.0, (1.0, 8.0)),
}
NUM_MACHINES, MBIT, LATENCY_S = 4, 2.0, 0.02  # the model takes 0.41 s in float32
NUM_EPOCHS, FAULTS_UNTIL_S = 4, 1000.0
TARGET = 2.45  # held-out loss in nats per character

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


def faults(args: argparse.Namespace) -> Iterator[Row]:
    world = machines([1.0] * NUM_MACHINES, [MBIT] * NUM_MACHINES, LATENCY_S)
    ideal_per_s = sum(device.samples_per_s(BATCH // NUM_MACHINES) for device in world.devices)
    for seed, name, arm in product(range(args.seeds), FAULTS, args.arms):
        how = FAULTS[name]
        injected = random_faults(how[0], world, seed, *how[1:], FAULTS_UNTIL_S) if how else []
        events = play(arm, world, seed, NUM_EPOCHS, injected).events
        books = audit([{"kind": "run", "num_train": NUM_TRAIN}, *events])
        if not books.is_exact or len(books.epochs) != NUM_EPOCHS:
            raise RuntimeError(f"{arm} did not train exactly {NUM_EPOCHS} epochs: {books}")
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


def predictions(args: argparse.Namespace) -> Iterator[Row]:
    for arm, speeds, links in product(PREDICTED, SPEEDS, LINKS):
        first_mbit, mbit, latency_s = LINKS[links]
        rates = [first_mbit] + [mbit] * (len(SPEEDS[speeds]) - 1)
        events = play(arm, machines(SPEEDS[speeds], rates, latency_s), 0, 1).events
        first = next(event for event in events if event["kind"] == "decision")
        (plan,) = plans([first, *(event for event in events if event["kind"] == "work")])
        yield {"arm": arm, "cell": f"{speeds}, {links}", **plan}


def bed(args: argparse.Namespace) -> Iterator[Row]:
    for size, skew, mbit in BED_CELLS:
        with testbed(hosts_of(skew, mbit)) as made, auto_runs.warmed(made) as hosts:
            for arm in BED_ARMS:
                with tempfile.TemporaryDirectory(prefix="coterie-decoupled-") as folder:
                    run = auto_runs.to_target(hosts, Path(folder), (size, arm, 0), BED_S)
                for plan in run["plans"]:
                    yield {"arm": arm, "cell": f"{size}, {skew}, {mbit:g} Mbit/s", **plan}


PARTS = {"faults": faults, "predictions": predictions, "bed": bed}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=["faults", "predictions"])
    parser.add_argument("--arms", nargs="+", default=ARMS, help="strategies to run under faults")
    parser.add_argument("--seeds", type=int, default=4)
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    results = Results(args, [])
    for part in () if args.show else args.parts:
        results.add({"part": part, **row} for row in PARTS[part](args))
    faulty, columns = select(results.measured, part="faults"), ("goodput", "uptime", "target_s")
    print_table("Strategies under faults, in virtual time", faulty, "faults arm", columns)
    errors = [
        {**row, "predicted ÷ achieved": ratio(row["promised_s"], row["achieved_s"])}
        for row in results.measured
        if row["part"] != "faults"
    ]
    print_table("Duration of a round", errors, "part arm", ["predicted ÷ achieved"])


if __name__ == "__main__":
    main()
