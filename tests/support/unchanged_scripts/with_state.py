"""A script for torchrun with many kinds of state, all of which affect its results."""

import copy
import importlib
import itertools
import json
import os
import random
import signal
import sys
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

options = json.loads(sys.argv[1])
if options.get("skips"):  # as after a long training
    importlib.import_module("coterie.scripts.ranks.restore.catch_up").MAX_REPEATED_S = 0


class Augmented(TensorDataset):
    def __getitem__(self, index):
        inputs, label = super().__getitem__(index)
        return inputs + 0.1 * torch.randn(4) + 0.1 * random.random(), label


class Meter:
    def __init__(self):
        self.total, self.count = torch.zeros(()), 0


def progress_bar(batches):
    yield from batches


def taken_by_hand(loader):
    batches = iter(loader)
    return map(lambda _: next(batches), range(len(loader)))  # noqa: C417


def may_fail(point):
    marker = Path(f"killed {point}")
    if point in options.get("kills", []) and not marker.exists():
        marker.touch()
        if options.get("kills_agent"):
            os.kill(os.getppid(), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)


def train_epoch(epoch):
    global step
    model.train()
    meter, wrap = Meter(), taken_by_hand if options.get("by_hand") else progress_bar
    for index, (inputs, labels) in enumerate(wrap(loader)):
        may_fail(f"{rank}:{epoch}.{index}")
        is_last = (epoch * len(loader) + index) % 2  # Gradients are carried into the next epoch.
        with nullcontext() if is_last else model.no_sync():
            loss = nn.functional.cross_entropy(model(inputs * np.random.uniform(0.9, 1)), labels)
            scaler.scale(loss).backward()
        if is_last:
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            decay.step()
            step += 1
            next(hidden)
            if step < 4:
                optimizer.param_groups[0]["lr"] = 0.01 * step
            if rank == 0:
                average.update_parameters(net)
        meter.total += loss.detach()
        meter.count += 1
    assert meter.count == len(loader) or not options.get("checks_count")
    return meter.total.item() / meter.count


@torch.no_grad()
def evaluate():
    net.eval()
    return np.mean([nn.functional.cross_entropy(net(x), y).item() for x, y in test_loader])


def save(state, name):
    torch.save(state, "partial.pt")
    os.replace("partial.pt", name)


dist.init_process_group("gloo", os.environ.get("TEST_STORE"))
rank = dist.get_rank()
torch.manual_seed(0)
features = torch.randn(72, 4)
train = Augmented(features, features.argmax(1))
torch.manual_seed(rank), np.random.seed(rank), random.seed(rank)
net = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 4))
model = nn.parallel.DistributedDataParallel(net)
average = torch.optim.swa_utils.AveragedModel(net) if rank == 0 else None
optimizer = torch.optim.AdamW(model.parameters(), lr=options.get("lr", 0.01))
decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", 0.7, patience=1)
scaler = torch.amp.GradScaler("cpu", growth_interval=5)
sampler = DistributedSampler(train)
loader = DataLoader(train, **{"batch_size": 4, "sampler": sampler, **options.get("loader", {})})
test_loader = DataLoader(train, 36)
hidden = itertools.count() if options.get("hidden") else itertools.repeat(0)
step, first, best, best_net, num_worse, history = 0, 0, 9.0, None, 0, []
if options.get("own_checkpoint") and Path("last.pt").exists():
    weights, first = torch.load("last.pt")
    net.load_state_dict(weights)
table = open(f"table-{rank}.txt", "w", buffering=1)  # noqa: SIM115
print("epoch loss", file=table)
for epoch in range(first, options.get("epochs", 5)):
    if epoch == options.get("sgd_from"):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    sampler.set_epoch(epoch)
    history.append({"loss": train_epoch(epoch)})
    print(epoch, history[-1], file=table)
    score = torch.tensor(float(evaluate()) if rank == 0 else 0.0)
    dist.broadcast(score, 0)
    plateau.step(score)
    num_worse += 1
    if score < best - 0.03:
        best, best_net, num_worse = score, copy.deepcopy(net), 0
    if rank == 0:
        print(f"epoch {epoch}: {history[-1]} {score:.6f}")
        with open("log.txt", "a") as log:
            print(epoch, step, score.item(), file=log)
        save((net.state_dict(), epoch + 1), "last.pt")
        torch.save(net.state_dict(), f"epoch-{epoch}-{score:.4f}.pt")
    if num_worse == 2:
        break
results = [each.state_dict() for each in (net, best_net, average or net)]
torch.save([*results, history, step, best, scaler.get_scale()], f"result-{rank}.pt")
table.close()
dist.barrier()
dist.destroy_process_group()
