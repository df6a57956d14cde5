"""Draws the README's chart from the comparisons of the benchmark."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from matplotlib.figure import Figure

from benchmarks.common.report import Row, select

TASK = "lora"  # The README's example is a LoRA job.
LABELS = {
    "fast": "Equal machines, 1 Gbit/s",
    "slow": "Equal machines, 100 Mbit/s",
    "unequal": "Speeds of 4 : 2 : 1, 1 Gbit/s",
}
BAR_WIDTH = 0.27


def draw_chart(rows: Sequence[Row], path: Path) -> None:
    """Draw the speed-up of the LoRA task on each cluster against the number of hosts."""
    counts = sorted({row["hosts"] for row in rows})
    figure = Figure(figsize=(6.4, 3.2), layout="constrained")
    axes = figure.subplots()
    for offset, (cluster, label) in enumerate(LABELS.items(), start=-1):
        cells = select(rows, task=TASK, cluster=cluster)
        positions = [counts.index(row["hosts"]) + offset * BAR_WIDTH for row in cells]
        bars = axes.bar(positions, [row["speedup"] for row in cells], BAR_WIDTH, label=label)
        axes.bar_label(bars, fmt="%.1f×", fontsize=9)
    axes.set_xticks(range(len(counts)), map(str, counts))
    axes.set_title("LoRA fine-tuning on emulated GPUs", fontsize=11)
    axes.set_xlabel("Machines")
    axes.set_ylabel("Speed-up over the fastest one")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="upper left", fontsize=9)
    figure.savefig(path, dpi=140)
