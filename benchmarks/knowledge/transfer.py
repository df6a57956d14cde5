"""What sharing brings: learners that teach one another beside the same learners alone.

Real images with few labels each. All arms of a race begin at the same weights, learn the same
samples, and take turns every ten steps; clocks count CPU seconds. Every number goes to
benchmarks/results/, and --page prints a page of them:

    python -m benchmarks.knowledge.transfer --seeds 5
    python -m benchmarks.knowledge.transfer --parts alphabets,kin --seeds 2 --resume
    python -m benchmarks.knowledge.transfer --parts processes,speeds --resume  # on a quiet machine
    python -m benchmarks.knowledge.transfer --page benchmarks/results/knowledge-20261218.json
"""

from __future__ import annotations

import argparse
import importlib
import time
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.knowledge.analysis import Curve, gain, sooner, tuned, worst_gain

# What each part measures, of one seed, and where: "module:function".
PARTS = {
    "alphabets": "benchmarks.knowledge.alphabets:alphabets",
    "softmax": "benchmarks.knowledge.alphabets:softmax",
    "laws": "benchmarks.knowledge.alphabets:laws",
    "kin": "benchmarks.knowledge.related:kin",
    "widths": "benchmarks.knowledge.related:widths",
    "mixed": "benchmarks.knowledge.related:mixed",
    "grouping": "benchmarks.knowledge.related:grouping",
    "unrelated": "benchmarks.knowledge.related:unrelated",
    "opposed": "benchmarks.knowledge.opposed:opposed",
    "hostile": "benchmarks.knowledge.opposed:hostile",
    "processes": "benchmarks.knowledge.processes:processes",
    "speeds": "benchmarks.knowledge.processes:speeds",
}
QUIET = ("processes", "speeds")  # says nothing on a busy machine: only where it is asked for


def measured(args: argparse.Namespace, done: set[tuple[str, int]]) -> Iterator[dict[str, Any]]:
    """One outcome for each seed and part, the parts of a seed one after the other."""
    for seed in range(args.first_seed, args.first_seed + args.seeds):
        for part in args.parts:
            if (part, seed) in done:
                continue
            module, function = PARTS[part].split(":")
            progress(f"{part}, seed {seed}")
            began_s = time.process_time()
            found = getattr(importlib.import_module(module), function)(seed)
            yield {
                "part": part,
                "seed": seed,
                "cpu_s": round(time.process_time() - began_s, 1),
                **found,
            }


def arm_rows(outcome: Row) -> Iterator[Row]:
    """Compare each arm of one part and seed with the baseline at its better learning rate."""
    curves = {name: Curve.read(each) for name, each in outcome["curves"].items()}
    baseline = tuned(curves, "mean" if outcome["part"] == "laws" else "alone")
    for arm, curve in curves.items():
        times = sooner(curve, baseline, 1.0)
        yield {
            "part": outcome["part"],
            "arm": arm,
            "best accuracy, %": 100 * curve.best(),
            "final accuracy, %": 100 * curve.means()[-1],
            "gain": gain(curve, baseline),
            "smallest gain of a task": worst_gain(curve, baseline),
            "relative CPU time to the baseline's best": times and times[1],
            "MB": curve.num_bytes / 1e6,
        }


def report(outcomes: Sequence[Row]) -> None:
    arms = (row for outcome in outcomes if "curves" in outcome for row in arm_rows(outcome))
    print_table("Accuracy, and gain in percentage points", arms, "part arm")
    for key, title in (("ways", "Finding groups of related tasks"), ("runs", "Real processes")):
        rows = (
            {"part": outcome["part"], "arm": arm, **figures}
            for outcome in outcomes
            for arm, figures in outcome.get(key, {}).items()
        )
        print_table(title, rows, "part arm")


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    default_parts = [part for part in PARTS if part not in QUIET]
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=default_parts)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--first-seed", type=int, default=1, help="seed 0 was used for tuning")
    args = parser.parse_args()
    torch.set_num_threads(1)
    results = Results(args, [])
    if not args.show:
        results.add(measured(args, {(row["part"], row["seed"]) for row in results.measured}))
    report(results.measured)


if __name__ == "__main__":
    main()
