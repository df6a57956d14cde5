"""The options, task and step log that the baselines of the fault benchmark share.

Each rank appends JSON lines to its own file, across restarts: "begin" with its pid, and then one
"step" for each step, which says whether the step was committed.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from benchmarks.faults import fault_task

NUM_PROCESSES = 3


def options(description: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("folder", type=Path, help="for logs and checkpoints")
    parser.add_argument("--rank", type=int, default=int(os.environ.get("RANK", "0")))
    parser.add_argument("--lighthouse", default="", help="HOST:PORT, for torchft")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--steps", type=int, default=100_000)
    torch.set_num_threads(1)
    return parser.parse_args()


@dataclass
class Log:
    path: Path

    @classmethod
    def of(cls, folder: Path, rank: int) -> Log:
        log = cls(folder / f"rank{rank}.jsonl")
        log.write(kind="begin", pid=os.getpid())
        return log

    def write(self, **fields: Any) -> None:
        line = json.dumps({"time_s": time.time(), **fields}) + "\n"
        with self.path.open("a", encoding="utf-8") as file:
            file.write(line)

    def step(self, step: int, committed: bool, members: int) -> None:
        self.write(kind="step", step=step, committed=committed, members=members)


def share(data: fault_task.FromDisk, seed: int, step: int, rank: int) -> tuple[Tensor, ...]:
    indices = fault_task.batch_at(seed, step)
    size = len(indices) // NUM_PROCESSES
    return data.batch(indices[rank * size :][:size])


def warm_up(model: torch.nn.Module, data: fault_task.FromDisk) -> torch.optim.Optimizer:
    """Create the optimizer and trigger lazy imports, without changing the weights."""
    optimizer = torch.optim.Adam(model.parameters(), lr=fault_task.LEARNING_RATE)
    x_BT, y_BT = data.batch([0, 1])
    fault_task.shakespeare.loss(model(x_BT), y_BT).backward()
    model.zero_grad()
    return optimizer
