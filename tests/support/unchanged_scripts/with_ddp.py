"""A script for torchrun, with accumulation, clipping, reduced metrics and early stopping."""

import os
from contextlib import nullcontext

import torch
import torch.distributed as dist
from script_parts import build, may_fail, options
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler


def evaluate(model, loader):
    losses, correct = [], torch.tensor(0)
    with torch.no_grad():
        for inputs, labels in loader:
            losses.append(nn.functional.cross_entropy(model(inputs), labels))
            correct += (model(inputs).argmax(1) == labels).sum()
    mean = torch.stack(losses).mean()
    dist.all_reduce(mean)
    dist.all_reduce(correct)
    return mean.item() / dist.get_world_size(), correct.item()


rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
dist.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=size)
net, train, test = build()
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05 * size, momentum=0.9)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
loader = DataLoader(train, 12 // size, sampler=DistributedSampler(train))
test_loader = DataLoader(test, 5, sampler=DistributedSampler(test, shuffle=False))
criterion = nn.CrossEntropyLoss(reduction=options.get("reduction", "mean"))
every, start, best, num_worse = options.get("accumulate", 2), 0, 1e9, 0
evaluated, trained = [], []
if options.get("snapshots") and os.path.exists("result.pt"):
    saved = torch.load("result.pt")
    model.load_state_dict(saved["weights"])
    start, evaluated = saved["epoch"] + 1, saved["evaluated"]
for epoch in range(start, 8):
    if options.get("new_optimizers"):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1 / (epoch + 1), momentum=0.9)
    loader.sampler.set_epoch(epoch)
    totals = torch.zeros(2)
    for index, (inputs, labels) in enumerate(loader):
        is_last = (index + 1) % every == 0 or index + 1 == len(loader)
        with nullcontext() if is_last else model.no_sync():
            loss = criterion(model(inputs), labels)
            (loss / every).backward()
        may_fail(f"{epoch}.{index}")
        if is_last:
            nn.utils.clip_grad_norm_(model.parameters(), options.get("max_norm", 0.4))
            optimizer.step()
            optimizer.zero_grad()
        totals += torch.tensor([loss.item() * len(labels), len(labels)])
        shown = loss.detach().clone()
        dist.all_reduce(shown)
        trained.append(shown.item() / size)
    scheduler.step()
    may_fail(f"{epoch}.evaluation")
    evaluated.append(evaluate(model, test_loader))
    dist.all_reduce(totals)
    trained += totals.tolist()
    stop = torch.tensor(0)
    if rank == 0:
        results = {"epoch": epoch, "evaluated": evaluated, "trained": trained}
        torch.save({"weights": model.state_dict(), **results}, "result.pt")
        with open("epochs.txt", "a") as file:
            print(epoch, file=file)
        num_worse, best = num_worse + (evaluated[-1][0] > best), min(best, evaluated[-1][0])
        stop += num_worse >= options.get("patience", 9)
    dist.broadcast(stop, 0)
    if stop:
        break
dist.barrier()
dist.destroy_process_group()
