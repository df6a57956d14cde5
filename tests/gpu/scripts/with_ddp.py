"""A script for torchrun, which leaves it to DistributedDataParallel to move its inputs."""

import os

import parts
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
if "MASTER_ADDR" in os.environ:
    dist.init_process_group("nccl" if parts.HAS_GPU else "gloo")
else:  # the test's own ranks
    dist.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=size)
local_rank = int(os.environ.get("LOCAL_RANK", 0))
ids = [local_rank] if parts.HAS_GPU else None
device = torch.device("cuda", local_rank) if ids else torch.device("cpu")
model = DistributedDataParallel(parts.make_model().to(device), device_ids=ids)
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
sampler = DistributedSampler(parts.DATA)
loader = DataLoader(parts.DATA, 6, sampler=sampler, pin_memory=parts.HAS_GPU)
for epoch in range(2):
    sampler.set_epoch(epoch)
    for inputs, labels in loader:
        assert inputs.is_cpu
        optimizer.zero_grad()
        outputs = model(inputs)
        torch.nn.functional.cross_entropy(outputs, labels.to(device)).backward()
        optimizer.step()
with torch.no_grad():
    outputs = model(parts.INPUTS)
if dist.get_rank() == 0:
    parts.save(model.module, outputs.device)
dist.destroy_process_group()
