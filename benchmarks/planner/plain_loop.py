"""A plain torch loop on one model of `decide_task`: alone, or one rank of DDP on equal parts.

RANK=0 WORLD_SIZE=1 MASTER_ADDR=... MASTER_PORT=... \
    python -m benchmarks.planner.plain_loop small --log rank0.jsonl

It says "ready", waits for a line on standard input, and steps until it is killed. Rank 0 writes
JSON lines: each step; alone, held-out losses too. Its clock stands still while it scores.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.common import shakespeare
from benchmarks.planner import auto_task

SCORE_EVERY = auto_task.NUM_TRAIN // auto_task.BATCH  # steps, alone: as often as ours


def main() -> None:
    """Step until killed."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("size", choices=auto_task.SIZES)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--log", type=Path, required=True, help="of rank 0, JSON lines")
    args = parser.parse_args()
    rank, num_ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)

    def write(**fields: Any) -> None:
        if rank == 0:
            with args.log.open("a", encoding="utf-8") as file:
                file.write(json.dumps(fields) + "\n")

    data = auto_task.train_set()
    warm = auto_task.begin(args.size, args.seed)  # what is loaded with a first step is loaded
    shakespeare.loss(warm(data[:2][0]), data[:2][1]).backward()
    model = auto_task.begin(args.size, args.seed)
    net = model
    if num_ranks > 1:
        dist.init_process_group("gloo")
        net = DistributedDataParallel(model)
    optimizer = auto_task.adam(model, args.size)
    write(kind="ready")
    sys.stdin.readline()
    began_s = time.perf_counter()
    for step, indices in enumerate(auto_task.batches(args.seed), start=1):
        size = len(indices) // num_ranks
        x_BT, y_BT = data[indices[rank * size :][:size]]
        optimizer.zero_grad()
        shakespeare.loss(net(x_BT), y_BT).backward()
        optimizer.step()
        seconds = time.perf_counter() - began_s
        write(kind="step", step=step, seconds=seconds)
        if num_ranks == 1 and step % SCORE_EVERY == 0:
            loss = auto_task.held_out_loss(model)
            write(kind="scores", step=step, seconds=seconds, loss=loss)
            began_s = time.perf_counter() - seconds


if __name__ == "__main__":
    main()
