"""One rank of torchft's DiLoCo on a task of `same_loss`. Rank 0 prints the held-out loss."""

from __future__ import annotations

import math
import sys
from itertools import chain, islice
from pkgutil import resolve_name

import torch
import torch.distributed as dist

from benchmarks.common.lap import begin_group, share
from benchmarks.pace import real_tasks
from benchmarks.pace.same_loss import TASKS
from benchmarks.sync.peers.torchft_diloco import diloco


def main() -> None:
    task = TASKS[sys.argv[1]]
    num_steps, every, seed = map(int, sys.argv[2:])
    begin_group()
    torch.manual_seed(seed)
    model = getattr(real_tasks, task.model)()
    train, test = (getattr(real_tasks, task.data)(part) for part in ("train", "test"))
    compute_loss = resolve_name(task.loss)
    trained = torch.nn.ParameterList(each for each in model.parameters() if each.requires_grad)
    optimizer = getattr(torch.optim, task.optimizer)(trained, **task.options)
    scheduler = real_tasks.warmup_cosine(optimizer, num_steps)
    batch = task.batch * dist.get_world_size()
    epochs = range(math.ceil(num_steps * batch / len(train)))
    order = chain.from_iterable([torch.randperm(len(train)).tolist() for _ in epochs])
    with diloco(trained, optimizer, every):
        for _ in range(num_steps):
            inputs, targets = train[share(list(islice(order, batch)))]
            optimizer.zero_grad()
            compute_loss(model(inputs), targets).backward()
            optimizer.step()
            scheduler.step()
    if dist.get_rank() == 0:
        inputs, targets = test.tensors
        print(f"loss={compute_loss(model.eval()(inputs), targets).item()}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
