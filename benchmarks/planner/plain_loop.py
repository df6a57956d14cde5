"""A plain PyTorch loop for the planner benchmark, alone or as one rank of DDP.

It logs "ready", waits for a line on stdin, and trains until it is killed. Rank 0 logs each step as
a JSON line. A single process also logs held-out losses, with its clock stopped.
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

SCORE_EVERY = auto_task.NUM_TRAIN // auto_task.BATCH  # once per epoch, as Coterie does


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("size", choices=auto_task.SIZES)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--log", type=Path, required=True, help="the JSON lines log of rank 0")
    args = parser.parse_args()
    rank, num_ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)

    def write(**fields: Any) -> None:
        if rank == 0:
            with args.log.open("a", encoding="utf-8") as file:
                file.write(json.dumps(fields) + "\n")

    data = auto_task.train_set()
    warm = auto_task.begin(args.size, args.seed)  # trigger lazy imports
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
