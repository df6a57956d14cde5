"""Draws the README's chart from the comparisons of the benchmark."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import median

from matplotlib.figure import Figure

from benchmarks.common.report import Row, select


def draw_chart(rows: Sequence[Row], path: Path) -> None:
    """Draw each task's speed-up on fast links, and their median, against the number of hosts."""
    rows = select(rows, cluster="fast")
    counts = sorted({row["hosts"] for row in rows})
    medians = [median(row["speedup"] for row in select(rows, hosts=num)) for num in counts]
    figure = Figure(figsize=(6.4, 3.6), layout="constrained")
    axes = figure.subplots()
    axes.plot([1, *counts], [1, *counts], "--", color="gray", label="Limit")
    axes.plot([1, *counts], [1, *medians], "o-", color="tab:blue", label="Median")
    hosts = [row["hosts"] for row in rows]
    speedups = [row["speedup"] for row in rows]
    axes.plot(hosts, speedups, "_", color="tab:blue", alpha=0.5, markersize=12, label="Each task")
    for num, speedup in zip(counts, medians, strict=True):
        axes.annotate(f"{speedup:.1f}×", (num, speedup), (10, -10), textcoords="offset points")
    axes.set_xticks([1, *counts])
    axes.margins(x=0.08)
    axes.set_ylim(bottom=0)
    axes.set_xlabel("Machines, each with one emulated GPU")
    axes.set_ylabel("Speed-up over one machine")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="upper left", fontsize=9)
    figure.savefig(path, dpi=140)
