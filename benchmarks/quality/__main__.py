"""Compares the held-out loss and the time of `auto` on several simulated hosts with those of one.

The tasks compute real gradients in the virtual time of `coterie simulate`, with default options and
equal epochs. One host needs 30 minutes, 15% of a step is fixed, and an exchange is as large as that
of 20 million parameters. Times include the start of a command, but not the last evaluation.

A cell passes if its mean loss is at most 2% above that of one host, or at most that of one host's
worst seed. The script exits with 1 if a cell fails.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from statistics import fmean

import torch

from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from benchmarks.pace.same_loss import train
from benchmarks.quality.chart import draw_chart
from benchmarks.quality.clusters import CLUSTERS, make_cluster
from benchmarks.quality.tasks import TASKS

MAX_GAP_PERCENT = 2.0


def measure(
    measured: list[Row], name: str, seed: int, cells: Sequence[tuple[str, int]]
) -> Iterator[Row]:
    """Yield the rows of one task and seed that `measured` lacks."""
    task = TASKS[name]
    for kind, num_hosts in [("fast", 1), *cells]:
        key = {"task": name, "seed": seed, "cluster": kind, "hosts": num_hosts}
        if not select(measured, **key):
            progress(f"Training {name} with seed {seed} on {num_hosts} {kind} hosts.")
            result = train(task.job(seed), make_cluster(task, kind, num_hosts))
            yield key | {each: result[each] for each in ("loss", "run_s", "num_blamed")}


def compare(measured: Sequence[Row]) -> Iterator[Row]:
    """Yield a row for each task and group, which is compared with the same seeds on one host."""
    cells = {(row["task"], row["cluster"], row["hosts"]) for row in measured if row["hosts"] > 1}
    for name, kind, num_hosts in sorted(cells):
        alone = {row["seed"]: row for row in select(measured, task=name, hosts=1)}
        group = select(measured, task=name, cluster=kind, hosts=num_hosts)
        loss = fmean(row["loss"] for row in group)
        gap_percent = 100 * (loss / fmean(alone[row["seed"]]["loss"] for row in group) - 1)
        worst_loss = max(row["loss"] for row in alone.values())
        yield {
            "task": name,
            "cluster": kind,
            "hosts": num_hosts,
            "seeds": len(group),
            "gap_percent": gap_percent,
            "by seed": [100 * (row["loss"] / alone[row["seed"]]["loss"] - 1) for row in group],
            "speedup": fmean(alone[row["seed"]]["run_s"] / row["run_s"] for row in group),
            "passes": gap_percent <= MAX_GAP_PERCENT or loss <= worst_loss,
        }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--clusters", nargs="+", choices=CLUSTERS, default=list(CLUSTERS))
    parser.add_argument("--hosts", nargs="*", type=int, default=[2, 4, 8])
    parser.add_argument("--seeds", nargs="+", type=int, help="five, or three for a costly task")
    parser.add_argument("--chart", type=Path, help="draw the speed-ups into this PNG file")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    results = Results(args, [])
    cells = list(product(args.clusters, args.hosts))
    for name in () if args.show else args.tasks:
        for seed in args.seeds or range(3 if TASKS[name].is_costly else 5):
            results.add(measure(results.measured, name, seed, cells))
    print_table("One host", select(results.measured, hosts=1), "task", ["loss"])
    rows = list(compare(results.measured))
    print_table("Each task", rows, "task cluster hosts")
    print_table("All tasks", rows, "cluster hosts", ["gap_percent", "speedup", "passes"])
    if args.chart:
        draw_chart(rows, args.chart)
    if not (args.show or all(row["passes"] for row in rows)):
        raise SystemExit("Several hosts have delivered a worse model than one.")


if __name__ == "__main__":
    main()
