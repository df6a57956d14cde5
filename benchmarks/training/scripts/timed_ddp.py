"""A DDP script that trains in turns, and times them itself.

Usage: timed_ddp.py FOLDER NUM_TURNS STEPS_PER_TURN. Before turn N, rank 0 creates FOLDER/ready-N,
and all ranks wait for FOLDER/go-N. Rank 0 appends each result to FOLDER/turns.jsonl.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

BATCH_SIZE, CONTEXT, WIDTH, NUM_TOKENS = 32, 64, 128, 65
WARM_UP_STEPS = 3  # DDP rebuilds its buckets in the second step.

folder, num_turns, steps_per_turn = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
dist.init_process_group("gloo")
is_main, global_batch_size = dist.get_rank() == 0, BATCH_SIZE * dist.get_world_size()
torch.manual_seed(0)
block = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, "gelu", batch_first=True)
blocks = nn.TransformerEncoder(block, 4)
model = DDP(nn.Sequential(nn.Embedding(NUM_TOKENS, WIDTH), blocks, nn.Linear(WIDTH, NUM_TOKENS)))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
num_samples = global_batch_size * (WARM_UP_STEPS + num_turns * steps_per_turn + 1)
dataset = TensorDataset(*torch.randint(NUM_TOKENS, (2, num_samples, CONTEXT)))
loader = DataLoader(dataset, BATCH_SIZE, sampler=DistributedSampler(dataset))
hosts = [None] * dist.get_world_size()
dist.all_gather_object(hosts, os.readlink("/proc/self/ns/net"))
layout = "+".join(str(hosts.count(host)) for host in dict.fromkeys(hosts))


def next_turn(turn: int, began_s: float) -> float:
    """Report the previous turn, wait for this one, and return the time at which it starts."""
    dist.barrier()
    if is_main and turn:
        speed = steps_per_turn * global_batch_size / (time.monotonic() - began_s)
        result = {"samples_per_s": speed, "ranks": layout, "backend": dist.group.WORLD.name()}
        with (folder / "turns.jsonl").open("a") as file:
            print(json.dumps(result), file=file)
    if is_main:
        (folder / f"ready-{turn}").touch()
    while not (folder / f"go-{turn}").exists():
        time.sleep(0.1)
    dist.barrier()
    return time.monotonic()


began_s = 0.0
for step, (inputs_BT, targets_BT) in enumerate(loader, -WARM_UP_STEPS):
    if step >= 0 and step % steps_per_turn == 0:
        began_s = next_turn(step // steps_per_turn, began_s)
    F.cross_entropy(model(inputs_BT).flatten(0, 1), targets_BT.flatten()).backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
