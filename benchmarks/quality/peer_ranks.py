"""Trains with torchft's DiLoCo. It reads a `Run` from each line of stdin, and prints its loss.

The ranks are forked, so that they neither import PyTorch nor read the data again.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import sys

import torch
import torch.distributed as dist

from benchmarks.quality.peer_replica import NUM_HOSTS, Replica, Run
from benchmarks.sync.peers.torchft_diloco import diloco

FIRST_PORT = 20000


def train(run: Run, rank: int) -> None:
    dist.init_process_group("gloo", rank=rank, world_size=NUM_HOSTS)
    replica = Replica(run, rank)
    with diloco(replica.model, replica.optimizer, run.local_steps, outer_options=run.outer_options):
        replica.train(run.num_steps)
    if rank == 0:
        print(replica.held_out_loss(), flush=True)
    dist.destroy_process_group()


def main() -> None:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    os.environ.update(MASTER_ADDR="127.0.0.1", GLOO_SOCKET_IFNAME="lo")
    fork = multiprocessing.get_context("fork")
    for number, line in enumerate(sys.stdin):
        run = Run(*json.loads(line))
        Replica(run, 0)  # This caches the data and the lazy imports.
        os.environ["MASTER_PORT"] = str(FIRST_PORT + 2 * number)  # The lighthouse has the next.
        ranks = [fork.Process(target=train, args=(run, n), daemon=True) for n in range(NUM_HOSTS)]
        for rank in ranks:
            rank.start()
        for rank in ranks:
            rank.join()
            if rank.exitcode:
                raise SystemExit("A rank of torchft has failed. See its error above.")


if __name__ == "__main__":
    main()
