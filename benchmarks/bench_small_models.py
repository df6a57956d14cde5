"""Two equal agents on two cores, beside two plain PyTorch processes that exchange nothing.

    python -m benchmarks.bench_small_models [--turns 3] [--strategy auto] [MODEL ...]

Each process takes half of a batch. Samples a second count from the second epoch on, with scores and
checkpoints; their bound is 1. The floor of the start is the import of torch and the user's module.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import torch
import yaml

from benchmarks import small_models
from benchmarks.knowledge_data import clothes
from benchmarks.sync_page import spread
from coterie.runs.event_log import read

BATCH, NUM_EPOCHS, NUM_TEST = 128, 5, 256
NUM_TRAIN = {"mlp": 59_648, "cnn": 16_384, "lstm": 16_384, "transformer": 8_192}
ONE_THREAD = os.environ | {"OMP_NUM_THREADS": "1"}


class Timing(NamedTuple):
    start_s: float  # from the command to the first step
    samples_per_s: float


def import_s(folder: Path) -> float:
    """Seconds of a process that only imports, and ends at once."""
    began_s = time.time()
    command = [sys.executable, "-c", "import os, small_models; os._exit(0)"]
    subprocess.run(command, cwd=folder, check=True, env=ONE_THREAD)
    return time.time() - began_s


def plain(kind: str, folder: Path) -> Timing:
    sizes = BATCH // 2, NUM_TRAIN[kind] // 2, NUM_EPOCHS
    command, began_s = [sys.executable, "small_models.py", kind, *map(str, sizes)], time.time()
    both = [
        subprocess.Popen(command, cwd=folder, env=ONE_THREAD, stdout=subprocess.PIPE) for _ in "ab"
    ]
    ends_s = [[*map(float, process.communicate()[0].split())] for process in both]
    per_s = sum((NUM_EPOCHS - 1) * sizes[1] / (each[-1] - each[1]) for each in ends_s)
    return Timing(max(each[0] for each in ends_s) - began_s, per_s)


def ours(kind: str, folder: Path, strategy: str) -> tuple[Timing, str]:
    """The timing of `coterie train`, and the strategy with which it ended."""
    test = {"num": NUM_TEST, "start": NUM_TRAIN[kind]}
    job = {
        "name": kind,
        "task": {
            "model": {"call": "small_models:model", "with": {"kind": kind}},
            "train": {"call": "small_models:samples", "with": {"num": NUM_TRAIN[kind]}},
            "test": {"call": "small_models:samples", "with": test},
        },
        "optimizer": {"call": "torch.optim:Adam", "with": {"lr": small_models.LEARNING_RATE}},
        **{"batch": BATCH, "until": {"epochs": NUM_EPOCHS}, "agents": 2, "strategy": strategy},
    }
    (folder / "job.yaml").write_text(yaml.safe_dump(job))
    shutil.rmtree(folder / "runs", ignore_errors=True)
    command, began_s = [sys.executable, "-m", "coterie.cli", "train", "job.yaml"], time.time()
    subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
    events = read(folder / "runs" / kind / "events.jsonl")
    first_s = next(event["time_s"] for event in events if event["kind"] == "block")
    ends_s = [event["time_s"] for event in events if event["kind"] == "scores"]
    per_s = (NUM_EPOCHS - 1) * NUM_TRAIN[kind] / (ends_s[-1] - ends_s[0])
    (summary,) = (event for event in events if event["kind"] == "summary")
    return Timing(first_s - began_s, per_s), f"{summary['strategy']} on {len(summary['shares'])}"


def compare(kind: str, folder: Path, strategy: str, num_turns: int) -> None:
    turns = [
        (import_s(folder), plain(kind, folder), *ours(kind, folder, strategy))
        for _ in range(num_turns)
    ]
    columns = (
        [1e3 * BATCH / theirs.samples_per_s for _, theirs, _, _ in turns],
        [own.samples_per_s / theirs.samples_per_s for _, theirs, own, _ in turns],
        [own.start_s for _, _, own, _ in turns],
        [own.start_s / floor_s for floor_s, _, own, _ in turns],
        [own.start_s / theirs.start_s for _, theirs, own, _ in turns],
    )
    chosen = "; ".join(f"{n} × {text}" for text, n in Counter(t[-1] for t in turns).items())
    print(f"| {kind} | {' | '.join(map(spread, columns))} | {chosen} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="*", default=list(small_models.MODELS))
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--strategy", default="auto")
    parser.add_argument("--keep", type=Path, help="a folder in which the last run stays")
    args = parser.parse_args()
    print("| model | plain step, ms | speed ÷ plain | start, s | ÷ imports | ÷ plain | strategy |")
    print("|---|---|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as name:
        folder = args.keep or Path(name)
        folder.mkdir(parents=True, exist_ok=True)
        shutil.copy(small_models.__file__, folder)
        torch.save(clothes().train.parts(), folder / small_models.IMAGES.name)
        for kind in args.models:
            compare(kind, folder, args.strategy, args.turns)


if __name__ == "__main__":
    main()
