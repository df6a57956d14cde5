"""Compare tasks that share knowledge with the same tasks trained alone.

Each task has few labelled images. All arms start from the same weights, see the same samples, and
take
turns every ten steps. Arms named "fast" use a learning rate of 3e-3 instead of 1e-3, and "gate" is
the
acceptance test. The parts `processes` and `speeds` need an idle machine, and run only on request.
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

# The function that measures each part for one seed.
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
QUIET = ("processes", "speeds")  # these need an idle machine


def measured(args: argparse.Namespace, done: set[tuple[str, int]]) -> Iterator[dict[str, Any]]:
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
