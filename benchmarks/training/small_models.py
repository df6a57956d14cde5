"""Compare two equal agents with two independent PyTorch processes, and with DDP.

Each process takes half of a batch. Throughput is measured from the second epoch on, and includes
evaluations and checkpoints. "bound" is what the independent processes would reach if they only
waited
for each other every 16 steps. Start-up is compared with importing torch and the model's module.

The machine's speed drifts between runs. "without drift" avoids that: it is the fraction of time in
which agents compute, divided by the ratio of an agent's step to a plain step in the same process.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
import yaml
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.common.images import clothes
from benchmarks.common.report import make_parser, print_table
from benchmarks.training import small_networks
from coterie.config.job import load_job
from coterie.runs.event_log import read
from coterie.training.job_setup import setup_from_job
from coterie.training.learner import ModelLearner

BATCH, NUM_EPOCHS, NUM_TEST = 128, 5, 256
NUM_TRAIN = {"mlp": 59_648, "cnn": 16_384, "lstm": 16_384, "transformer": 8_192}
BOUND_STEPS, NUM_PAIRED_STEPS = 16, 100
ONE_THREAD = os.environ | {"OMP_NUM_THREADS": "1"}


class Timing(NamedTuple):
    start_s: float  # from the command to the first step
    samples_per_s: float
    busy_fraction: float  # time spent computing; for plain processes, the bound


def import_s(folder: Path) -> float:
    began_s = time.time()
    command = [sys.executable, "-c", "import os, small_networks; os._exit(0)"]
    subprocess.run(command, cwd=folder, check=True, env=ONE_THREAD)
    return time.time() - began_s


def plain(kind: str, folder: Path, is_ddp: bool = False) -> Timing:
    sizes = BATCH // 2, NUM_TRAIN[kind] // 2, NUM_EPOCHS
    command, began_s = [sys.executable, "small_networks.py", kind, *map(str, sizes)], time.time()
    (folder / small_networks.STORE.name).unlink(missing_ok=True)
    envs = [ONE_THREAD | ({"RANK": rank} if is_ddp else {}) for rank in "01"]
    both = [subprocess.Popen(command, cwd=folder, env=env, stdout=subprocess.PIPE) for env in envs]
    ends_s = np.array([[*map(float, process.communicate()[0].split())] for process in both])
    later_s = ends_s[:, ends_s.shape[1] // NUM_EPOCHS - 1 :]
    per_s = ((NUM_EPOCHS - 1) * sizes[1] / (later_s[:, -1] - later_s[:, 0])).sum()
    rounds_s = np.diff(later_s[:, ::BOUND_STEPS])
    return Timing(ends_s[:, 0].max() - began_s, per_s, rounds_s.mean() / rounds_s.max(0).mean())


def ours(kind: str, folder: Path, strategy: str) -> tuple[Timing, str]:
    """Time `coterie train`, and return the timing and its final plan."""
    test = {"num": NUM_TEST, "start": NUM_TRAIN[kind]}
    job = {
        "name": kind,
        "task": {
            "model": {"call": "small_networks:model", "with": {"kind": kind}},
            "train": {"call": "small_networks:samples", "with": {"num": NUM_TRAIN[kind]}},
            "test": {"call": "small_networks:samples", "with": test},
        },
        "optimizer": {"call": "torch.optim:Adam", "with": {"lr": small_networks.LEARNING_RATE}},
        **{"batch": BATCH, "until": {"epochs": NUM_EPOCHS}, "agents": 2, "strategy": strategy},
    }
    (folder / "job.yaml").write_text(yaml.safe_dump(job))
    shutil.rmtree(folder / "runs", ignore_errors=True)
    command, began_s = [sys.executable, "-m", "coterie.cli", "train", "job.yaml"], time.time()
    subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
    events = read(folder / "runs" / kind / "events.jsonl")
    first_s = next(event["time_s"] for event in events if event["kind"] == "block")
    scores = [event for event in events if event["kind"] == "scores"]
    ends_s = [event["time_s"] for event in scores]
    per_s = (NUM_EPOCHS - 1) * NUM_TRAIN[kind] / (ends_s[-1] - ends_s[0])
    (summary,) = (event for event in events if event["kind"] == "summary")
    work = (e for e in events if e["kind"] == "work" and e["last_round"] > scores[0]["round"])
    busy_fraction = sum(event["compute_s"] for event in work) / (2 * (ends_s[-1] - ends_s[0]))
    chosen = f"{summary['strategy']} on {len(summary['shares'])}"
    return Timing(first_s - began_s, per_s, busy_fraction), chosen


def step_ratio(kind: str, folder: Path) -> float:
    """Return the time of an agent's step divided by a plain one, including data loading."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    learner = ModelLearner(setup_from_job(load_job(folder / "job.yaml"), "cpu"))
    images, labels = (part[: NUM_TRAIN[kind]] for part in clothes().train.parts())
    batches = iter(DataLoader(TensorDataset(images / 255, labels), BATCH // 2, shuffle=True))
    net, ratios = small_networks.model(kind), []
    optimizer = torch.optim.Adam(net.parameters(), small_networks.LEARNING_RATE)
    for indices in torch.randint(NUM_TRAIN[kind], (NUM_PAIRED_STEPS, BATCH // 2)).tolist():
        began_s = time.perf_counter()
        small_networks.step(net, optimizer, *next(batches))
        between_s = time.perf_counter()
        learner.step(indices)
        ratios.append((time.perf_counter() - between_s) / (between_s - began_s))
    return float(np.median(ratios))


def compare(kind: str, folder: Path, strategy: str, num_turns: int) -> None:
    rows = []
    for _ in range(num_turns):
        floor_s, theirs = import_s(folder), plain(kind, folder)
        own, text = ours(kind, folder, strategy)
        ddp = plain(kind, folder, is_ddp=True)
        rows.append(
            {
                "final plan": text,
                "plain step, ms": 1e3 * BATCH / theirs.samples_per_s,
                "speed ÷ plain": own.samples_per_s / theirs.samples_per_s,
                "computing": own.busy_fraction,
                "without drift": own.busy_fraction / step_ratio(kind, folder),
                "bound": theirs.busy_fraction,
                "DDP ÷ plain": ddp.samples_per_s / theirs.samples_per_s,
                "start, s": own.start_s,
                "start ÷ imports": own.start_s / floor_s,
                "plain start ÷ imports": theirs.start_s / floor_s,
                "DDP's start ÷ imports": ddp.start_s / floor_s,
            }
        )
    figures = ({"figure": name, "value": value} for row in rows for name, value in row.items())
    print_table(kind, figures, "figure")


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("models", nargs="*", default=list(small_networks.MODELS))
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--strategy", default="auto")
    parser.add_argument("--keep", type=Path, help="keep the last run in this folder")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = args.keep or Path(name)
        folder.mkdir(parents=True, exist_ok=True)
        shutil.copy(small_networks.__file__, folder)
        torch.save(clothes().train.parts(), folder / small_networks.IMAGES.name)
        for kind in args.models:
            compare(kind, folder, args.strategy, args.turns)


if __name__ == "__main__":
    main()
