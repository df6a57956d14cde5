"""Draws the README's chart from the rows that `same_loss` has measured for one task."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any

from matplotlib.figure import Figure

from benchmarks.common.report import Row, select

LINES = {"simulated": ("Coterie", "tab:blue"), "torchft": ("torchft, DiLoCo", "tab:orange")}


def minutes_to_loss(rows: Sequence[Row], side: str, hosts: int) -> list[float]:
    """Return the times of a side's fastest strategy. A run that missed the loss has none."""
    minutes: dict[str, list[float]] = {}
    for row in select(rows, side=side, hosts=hosts):
        if row["to_loss_s"] is not None:
            minutes.setdefault(row["strategy"], []).append(row["to_loss_s"] / 60)
    return min(minutes.values(), key=median, default=[])


def draw_side(axes: Any, rows: Sequence[Row], side: str, alone_minutes: float) -> None:
    label, color = LINES[side]
    points = {1: alone_minutes}
    for hosts in sorted({row["hosts"] for row in select(rows, side=side)} - {1}):
        if minutes := minutes_to_loss(rows, side, hosts):
            points[hosts] = median(minutes)
            axes.vlines(hosts, min(minutes), max(minutes), color=color)
            text = f"{alone_minutes / median(minutes):.1f}×"
            position = hosts, max(minutes)
            axes.annotate(text, position, (4, 5), textcoords="offset points", color=color)
        else:
            missed = select(rows, side=side, hosts=hosts)
            longest = max(run["run_s"] for row in missed for run in [row, *row["longer_runs"]]) / 60
            axes.plot(hosts, longest, "^", color=color, label=f"{label}: not yet at the loss")
    if len(points) > 1:
        axes.plot(list(points), list(points.values()), "o-", color=color, label=label)


def draw_chart(rows: Sequence[Row], path: Path) -> None:
    """Draw the median and the range of the time to the loss, against the number of hosts."""
    alone_minutes = median(row["run_s"] for row in select(rows, hosts=1)) / 60
    counts = sorted({row["hosts"] for row in rows})
    figure = Figure(figsize=(6.4, 3.6), layout="constrained")
    axes = figure.subplots()
    for side in LINES:
        draw_side(axes, rows, side, alone_minutes)
    limit = [alone_minutes / hosts for hosts in counts]
    axes.plot(counts, limit, "--", color="gray", label="Limit: one machine's time ÷ machines")
    axes.set_xscale("log", base=2)
    axes.set_xticks(counts, [str(hosts) for hosts in counts])
    axes.margins(x=0.08)
    axes.set_ylim(bottom=0)
    axes.set_xlabel("Machines, each with one emulated GPU")
    axes.set_ylabel("Minutes to the same held-out loss")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="lower left", fontsize=9)
    figure.savefig(path, dpi=140)
