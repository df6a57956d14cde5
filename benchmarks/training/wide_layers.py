"""Compare three ways to train a model with large layers on two hosts with a slow link.

Needs root, and Fashion-MNIST in COTERIE_DATA. A model with 8.5 million parameters trains for one
epoch with SGD, on hosts with one thread each. The first host also runs the coordinator. The sides
are the strategy `pipeline` as `auto` chooses it for this job, stages through `task.blocks`, and
timed rounds with 4-bit updates. All three see the same samples in steps of the same size.

Training lasts from the first plan to the held-out loss, and so includes the strategy's
synchronisation. The run lasts from the first event until the last checkpoint is written.
"""

from __future__ import annotations

import argparse
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from benchmarks.common.images import clothes
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from benchmarks.testbed import Host, isolated_bed
from benchmarks.training import wide_layers_task
from benchmarks.training.split_model_runs import Commands

HOSTS = ("h0", "h1")
BATCH = 1024
NUM_STEPS = 32
NUM_HELD_OUT = 1024
PIPELINE = f"Every({NUM_STEPS}), Pipeline(('blocks.2',), micro_batches=16)"
TIMED_ROUNDS = f"Timed(4, batch={BATCH // 2}, scaled=True), ErrorFeedback(Int4())"
SIDES: dict[str, dict[str, Any]] = {
    "pipeline": {"strategy": f"chain({PIPELINE}, Reduce(), Outer(1.0))"},
    "blocks": {"task": {"blocks": "blocks", "stages": len(HOSTS)}},
    "timed": {"strategy": f"chain({TIMED_ROUNDS}, Reduce(), Outer(1.0))"},
}


def write_task(folder: Path) -> None:
    shutil.copy(wide_layers_task.__file__, folder)
    split = clothes()
    parts = {"train": (split.train, NUM_STEPS * BATCH), "test": (split.test, NUM_HELD_OUT)}
    for name, (images, size) in parts.items():
        pixels_NHW = images.images_NHW[:size] / 255
        torch.save((pixels_NHW, images.labels_N[:size].clone()), folder / f"{name}.pt")


def make_job(folder: Path, side: str) -> dict[str, Any]:
    task: dict[str, Any] = {"model": "wide_layers_task:Network", **SIDES[side].get("task", {})}
    for name in ("train", "test"):
        task[name] = {"call": "wide_layers_task:images", "with": {"name": f"{name}.pt"}}
    return {
        **SIDES[side],
        "name": side,
        "root": str(folder),
        "task": task,
        "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 0.01, "momentum": 0.9}},
        "batch": BATCH,
        "until": {"epochs": 1},
        "checkpoint_every_s": 3600.0,
    }


def train(folder: Path, side: str, mbit: float) -> list[Row]:
    """Train one side on a new testbed, and return the run's events."""
    shutil.rmtree(folder / side, ignore_errors=True)
    with (
        isolated_bed([Host(name, mbit=mbit) for name in HOSTS]) as bed,
        closing(Commands(folder, bed).train(make_job(folder, side), HOSTS)) as events,
    ):
        return list(events)


def measure(folder: Path, args: argparse.Namespace) -> Iterator[Row]:
    for _ in range(args.runs):
        for side in args.sides:
            events = train(folder, side, args.mbit)
            decisions = select(events, kind="decision")
            progress(f"{side}: {' '.join(decisions[-1]['reasons'])}")
            scores = select(events, kind="scores")[-1]
            yield {
                "side": side,
                "training s": scores["time_s"] - decisions[0]["time_s"],
                "run s": events[-1]["time_s"] - events[0]["time_s"],
                "held-out loss": scores["metrics"]["test_loss"],
            }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=[*SIDES])
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--mbit", type=float, default=100.0)
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        with TemporaryDirectory() as name:
            write_task(Path(name))
            results.add(measure(Path(name), args))
    print_table("Large layers on a slow link", results.measured, "side")


if __name__ == "__main__":
    main()
