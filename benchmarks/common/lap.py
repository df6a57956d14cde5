"""The options, clock and log that the baseline scripts share.

Each rank needs RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT in its environment, as with torchrun.
Rank 0 writes JSON lines with the step, samples, seconds and loss.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.common import shakespeare


def options(description: str, methods: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("method", help=methods)
    parser.add_argument("--steps", type=int, default=1000, help="maximum number of steps")
    parser.add_argument("--until-loss", type=float, default=0.0, help="stop at this held-out loss")
    parser.add_argument("--score-every", type=int, default=10, help="steps between evaluations")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--lr", type=float, default=shakespeare.LEARNING_RATE)
    parser.add_argument("--log", type=Path, required=True, help="the JSON lines log of rank 0")
    return parser


@dataclass
class Lap:
    """The clock and log of one run. All ranks must call it at the same steps.

    The clock starts at a barrier after the model is built, and stops during evaluations.
    """

    log: Path
    score_every: int
    until_loss: float
    score: Callable[[nn.Module], float] = shakespeare.held_out_loss
    batch: int = shakespeare.BATCH
    began_s: float = 0.0
    paused_s: float = 0.0
    cpu_s: float = 0.0  # without evaluations
    losses: list[float] = field(default_factory=list)

    def begin(self, **fields: Any) -> None:
        if dist.get_rank() == 0:
            self.log.write_text("")
        dist.barrier()
        self.began_s, self.cpu_s = time.perf_counter(), time.process_time()
        self._write(kind="begin", **fields)

    def step(self, model: nn.Module, step: int) -> bool:
        """Log a step, evaluate if that is due, and return whether the target loss is reached."""
        if not self.score_every or step % self.score_every:
            self._write(kind="step", step=step)
            return False
        dist.barrier()
        rested_s, rested_cpu_s = time.perf_counter(), time.process_time()
        seconds, cpu_s = rested_s - self.began_s - self.paused_s, rested_cpu_s - self.cpu_s
        value = torch.tensor(self.score(model) if dist.get_rank() == 0 else 0.0)
        dist.broadcast(value, src=0)
        dist.barrier()
        self.paused_s += time.perf_counter() - rested_s
        self.cpu_s += time.process_time() - rested_cpu_s
        loss = float(value)
        self._write(kind="scores", step=step, seconds=seconds, loss=loss, cpu_s=cpu_s)
        return loss <= self.until_loss

    def _write(self, **fields: Any) -> None:
        if dist.get_rank() != 0:
            return
        seconds = time.perf_counter() - self.began_s - self.paused_s
        line = {"time_s": time.time(), "seconds": seconds, **fields}
        if "step" in fields:
            line["samples"] = fields["step"] * self.batch
        with self.log.open("a", encoding="utf-8") as file:
            file.write(json.dumps(line) + "\n")


def begin_group() -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", rank=int(os.environ["RANK"]))


def share(indices: list[int]) -> list[int]:
    """Return this rank's part of a global batch."""
    per_rank = len(indices) // dist.get_world_size()
    return indices[dist.get_rank() * per_rank :][:per_rank]
