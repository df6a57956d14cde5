"""Defines the runs that each goal needs, and prints the goals and the details of all runs."""

from __future__ import annotations

import argparse
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import fmean

from benchmarks.common.report import Row, print_table, ratio, select
from benchmarks.pace.analysis import CAUSES
from benchmarks.pace.shapes import SHAPES, Cell

GOALS = {
    "busy": ("one",),
    "first-epoch": ("one", "loader"),
    "bytes": ("shared", "local"),
    "speed": ("shared", "local"),
    "loss": ("real shared", "real local"),
    "positions": ("encoder",),
    "memory": ("all", "tenth"),
}
GROUP_HOSTS, GROUP_EPOCHS = 4, 10
CACHED_FRACTION = 1 / 8  # of the pixels, which is less than one host's part of the files
NUM_TEXTS = 640
LEGEND = """
`accelerators` is the speed in units of one accelerator of speed 1 that trains full batches without
waiting. It counts from the first step, and `whole_accelerators` counts the whole command.
`cores` is the mean CPU use of all hosts, and `private_mb` is the first host's memory.
The time `training` runs from a host's first step to the last step of the run."""


def goal_cells(args: argparse.Namespace) -> dict[str, Cell]:
    """Return the runs of the chosen goals by their roles. Goals share the runs that both need."""

    def alone(side: str, images: int, epochs: int) -> Cell:
        return Cell("photos", side, 1, images, epochs, slowdown=args.slowdown)

    def group(shape: str, side: str) -> Cell:
        cache_bytes = CACHED_FRACTION * args.group_images * SHAPES[shape].image_bytes
        settings = (f"strategy={args.group_strategy}", "agents.use_all=true")
        settings += (f"data_cache={math.ceil(cache_bytes / 2**20)}Mi",)
        sizes = GROUP_HOSTS, args.group_images, GROUP_EPOCHS
        cell = Cell(shape, side, *sizes, slowdown=args.group_slowdown, settings=settings)
        # Hosts that share their cores would otherwise mostly wait for each other's decoding.
        return replace(cell, is_prepared=True)

    cells = {
        "one": alone("coterie", args.images, args.epochs),
        "loader": alone("loader", args.images, 1),
        # A poll would catch the copies of a large model's checkpoint only by chance.
        "all": Cell("photos-tiny", "coterie", 1, args.images, 2),
        "tenth": Cell("photos-tiny", "coterie", 1, args.images // 10, 2),
        "shared": group("photos-tiny", "coterie"),
        "local": group("photos-tiny", "coterie-local"),
        "real shared": group("photos-real", "coterie"),
        "real local": group("photos-real", "coterie-local"),
        "encoder": Cell("texts-tiny", "coterie", 1, NUM_TEXTS, 1, has_emulated_gpu=True),
    }
    return {role: cells[role] for goal in args.rows for role in GOALS[goal]}


def figures(turn: Sequence[Row]) -> Iterator[tuple[str, str, float | None]]:
    """Yield each figure that the runs of one turn allow, with its goal."""
    runs = {row["role"]: row for row in turn if "shares" in row}
    one, loader, tenth, shared, local, encoder = map(
        runs.get, ("one", "loader", "tenth", "shared", "local", "encoder")
    )
    if one and (later := one["shares"]["host0"].get("later epochs")):
        yield (
            "1. Share of time in which the accelerator works, from epoch 2",
            "≥ 0.9",
            later["works"],
        )
    if one and loader:
        name = "2. Speed of the first epoch against a DataLoader, from the"
        yield f"{name} first step", "≥ 1", loader["epochs_s"][0] / one["epochs_s"][0]
        loader_s, own_s = (run["start_s"] + run["epochs_s"][0] for run in (loader, one))
        yield f"{name} command's start", "", loader_s / own_s
    if shared and local:
        sent_bytes = shared["sent_bytes"] - local["sent_bytes"]
        pixels_bytes = shared["num_train"] * SHAPES[shared["shape"]].image_bytes
        name = "3. Samples sent, in copies of the"
        yield f"{name} JPEG files", "≤ 1.2", sent_bytes / shared["files_bytes"]
        yield f"{name} prepared pixels", "≤ 1.2", sent_bytes / pixels_bytes
        all_copies = shared["sent_bytes"] / shared["files_bytes"]
        yield "3. All traffic, in copies of the JPEG files", "", all_copies
        name = "4. Speed with the data on the first host against every host,"
        yield f"{name} all epochs", "≥ 0.9", sum(local["epochs_s"]) / sum(shared["epochs_s"])
        yield f"{name} from epoch 2", "", sum(local["epochs_s"][1:]) / sum(shared["epochs_s"][1:])
        yield f"{name} whole command", "", local["whole_s"] / shared["whole_s"]
    for role, place in (("real shared", "the first host"), ("real local", "every host")):
        if role in runs:
            yield f"4. Held-out loss with the data on {place}", "equal", runs[role]["test_loss"]
    if encoder:
        excess = ratio(encoder["positions_on_gpu"] or None, encoder["padded_positions"])
        yield "5. Positions on the emulated GPU against padding each batch", "≤ 1", excess
    if tenth and "all" in runs:
        growth = runs["all"]["private_bytes"] / tenth["private_bytes"]
        yield "6. Private memory at ten times the images", "≤ 1.2", growth


def goal_rows(rows: Sequence[Row]) -> Iterator[Row]:
    for source, seed in dict.fromkeys((row["source"], row["seed"]) for row in rows):
        for name, goal, value in figures(select(rows, source=source, seed=seed)):
            yield {"figure": name, "goal": goal, "source": source, "measured": value}


def label(row: Row) -> str:
    """Describe the settings of a run, including its pace."""
    parts = [
        f"{row['shape']}:{row['side']}:{row['hosts']}",
        f"{row['epochs']} × {row['num_train']:,}",
    ]
    if row["hosts"] > 1:
        parts.append(f"{row['mbit']:g} Mbit/s")
    if row["round_trip_ms"]:
        parts.append(f"{row['round_trip_ms']:g} ms")
    if set(row["speeds"]) != {1}:
        parts.append("speeds " + " : ".join(f"{each:g}" for each in row["speeds"]))
    if row["slowdown"] != 1:
        parts.append(f"slowed {row['slowdown']:g} times")
    if row.get("shrink", 1) != 1:
        parts.append(f"shrunk {row['shrink']} times")
    if row.get("import_s"):
        parts.append("forked")
    return ", ".join([*parts, *row["settings"]])


def run_row(row: Row) -> Row:
    names = {"run": label(row), "source": row["source"]}
    if "shares" not in row:
        return names | {"whole_s": None}
    shape = SHAPES[row["shape"]]
    per_s = row["epochs"] * row["num_train"] / sum(row["epochs_s"])
    accelerators = per_s * row["slowdown"] * shape.step_s / shape.batch
    return names | {
        **{key: row[key] for key in ("whole_s", "start_s")},
        "first_epoch_s": row["epochs_s"][0],
        "later_epoch_s": fmean(row["epochs_s"][1:]) if row["epochs"] > 1 else None,
        "samples_per_s": per_s,
        "accelerators": accelerators,
        "whole_accelerators": accelerators * sum(row["epochs_s"]) / row["whole_s"],
        "longest_pause_s": row.get("longest_pause_s"),
        "sent_mb": row["sent_bytes"] / 1e6,
        "private_mb": row["private_bytes"] / 1e6,
        "cores": row["cores"],
        "test_loss": row["test_loss"] if shape.is_real else None,
        "strategy": row["strategy"],
    }


def share_rows(row: Row, has_every_epoch: bool) -> Iterator[Row]:
    for host, windows in row.get("shares", {}).items():
        for window, shares in windows.items():
            if has_every_epoch or window in ("epoch 1", "later epochs", "training", "command"):
                names = {"run": label(row), "source": row["source"], "host": host, "time": window}
                yield names | {key: round(100 * share, 1) for key, share in shares.items()}


def print_tables(rows: Sequence[Row], has_every_epoch: bool) -> None:
    shares = (each for row in rows for each in share_rows(row, has_every_epoch))
    title = "Percent of the time in which each accelerator works, and why it waits"
    print_table(title, shares, "run source host time", ["works", *CAUSES])
    print_table("Runs", map(run_row, rows), "run source")
    goals = sorted(goal_rows(rows), key=lambda each: each["figure"][0])
    print_table("Goals", goals, "figure goal source")
    for hosts, slowdown in sorted({(row["hosts"], row["slowdown"]) for row in rows}):
        if slowdown != 1:
            print(f"\nAccelerators and links were slowed {slowdown:g} times on {hosts} host(s).")
    print(LEGEND)
