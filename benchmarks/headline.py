"""Run the main benchmarks of training, and draw the manual's chart. Needs root.

The other libraries run in the same run. Coterie uses `auto`, except that all libraries use
all-reduce when agents are killed. The folder gets one result file for each benchmark, and the
chart. Repeating the command runs only the benchmarks that are missing.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks import ROOT
from benchmarks.common.report import Row, make_parser, progress, select
from benchmarks.sync.slow_links import link_of

PEERS = "--peers-python"
SLOW_LINKS = f"--strategy auto --seeds 2 --arms ours ddp powersgd torchft {PEERS}"
BENCHMARKS = {
    "sync.slow_links": SLOW_LINKS,
    "sync.slow_links.40ms": f"--mbit 100 --round-trip-ms 40 {SLOW_LINKS}",
    "training.own_loop": "--repeats 2 --pairs 0",
    "faults.recovery": (
        "--parts kills peers --kills 6 --seeds 0 --steps 900 "
        f"--torchft-manager 3 --torchft-ddp 0 --torchrun-ddp 3 {PEERS}"
    ),
    "training.small_models": "--turns 2",
    "training.speed_up": "",
    "training.start": "",
    "training.large_state": "",
}
LABELS = {
    "ours": "Coterie, auto",
    "torchft": "torchft, DiLoCo",
    "powersgd": "DDP with PowerSGD",
    "ddp": "DDP",
}


def result_file(folder: Path, name: str) -> Path:
    return folder / f"{name.partition('.')[2]}.headline.json"


def run(name: str, folder: Path, peers_python: str) -> bool:
    """Run a benchmark, or print its stored result. Return whether that has succeeded."""
    module = ".".join(["benchmarks", *name.split(".")[:2]])
    command, path = [sys.executable, "-m", module], result_file(folder, name)
    if path.exists():
        return not subprocess.call([*command, "--show", path], cwd=ROOT)
    options, partial = BENCHMARKS[name].split(), path.with_suffix(".partial")
    options += [peers_python] if PEERS in options else []
    partial.unlink(missing_ok=True)
    began_s = time.monotonic()
    env = {**os.environ, "COTERIE_MEASUREMENTS": "off"}  # Every run measures as a first one does.
    exit_code = subprocess.call([*command, *options, "--results", partial], cwd=ROOT, env=env)
    progress(f"{name} took {(time.monotonic() - began_s) / 60:.1f} min.")
    if exit_code == 0:
        partial.replace(path)
    return exit_code == 0


def best_times_s(outcomes: Sequence[Row]) -> list[float]:
    """Return the times of an arm's fastest setting, including Coterie's initial measurements."""
    times_s: dict[str, list[float]] = {}
    for row in outcomes:
        if row["seconds"] is not None:
            times_s.setdefault(row["setting"], []).append(row["seconds"] + row["before_s"])
    return min(times_s.values(), key=median, default=[])


def draw_bar(axes: Any, arm: str, outcomes: Sequence[Row]) -> None:
    times_s = best_times_s(outcomes)
    middle_s = median(times_s or [0])
    is_extrapolated = any(row["step_s"] for row in outcomes)
    spread_s = [[middle_s - min(times_s, default=0)], [max(times_s, default=0) - middle_s]]
    color = "tab:blue" if arm == "ours" else "silver"
    bar = axes.barh(LABELS[arm], middle_s, xerr=spread_s, color=color)
    notes = [f"{middle_s:.0f} s"] * bool(times_s) + ["extrapolated"] * is_extrapolated
    if num_failed := len(select(outcomes, seconds=None)):
        notes.append(f"{num_failed} of {len(outcomes)} failed")
    axes.bar_label(bar, [", ".join(notes)], padding=4)


def draw_chart(results: Sequence[Row], path: Path) -> None:
    """Draw one panel for each link. A panel never mixes result files, and names its commit."""
    from matplotlib.figure import Figure

    panels: dict[tuple[float, float, str], list[Row]] = {}
    for result in results:
        for row in select(result["measured"], kind="outcome"):
            panels.setdefault((*link_of(row), result["about"]["commit"] or ""), []).append(row)
    figure = Figure(figsize=(2 + 3.6 * len(panels), 2.8), layout="constrained")
    all_axes = figure.subplots(1, len(panels), sharey=True, squeeze=False)[0]
    for axes, (round_trip_ms, mbit, commit) in zip(all_axes, sorted(panels), strict=True):
        for arm in reversed(LABELS):
            draw_bar(axes, arm, select(panels[round_trip_ms, mbit, commit], arm=arm))
        latency = f"round trip of {round_trip_ms:g} ms" if round_trip_ms else "no latency"
        axes.set_title(f"Four hosts at {mbit:g} Mbit/s,\n{latency}")
        axes.set_xlabel(f"Seconds to the target loss (commit {commit[:8]})")
        axes.margins(x=0.9)
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=140)


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--folder", type=Path, default=ROOT / "build" / "headline")
    parser.add_argument(PEERS, default=sys.executable, help="a Python with torchft")
    args = parser.parse_args()
    (folder := args.folder.absolute()).mkdir(parents=True, exist_ok=True)
    failed = [name for name in BENCHMARKS if not run(name, folder, args.peers_python)]
    if paths := sorted(folder.glob("slow_links*.headline.json")):
        draw_chart([json.loads(path.read_text()) for path in paths], folder / "time-to-loss.png")
    if failed:
        raise SystemExit(f"{', '.join(failed)} failed. Fix the cause, and repeat the command.")


if __name__ == "__main__":
    main()
