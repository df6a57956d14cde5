"""The replicas of a DiLoCo run, and an emulation of their exchanges in one process.

torchft's environment imports this module, so it must not import Coterie.
"""

from __future__ import annotations

import math
from pkgutil import resolve_name
from typing import Any, NamedTuple

import torch

from benchmarks.quality.tasks import TASKS

NUM_HOSTS = 8


class Run(NamedTuple):
    """A complete run, whose schedule ends with its last round."""

    task: str
    seed: int
    num_rounds: int
    local_steps: int
    batch: int  # of each replica
    outer_rate: float
    momentum: float

    @property
    def num_steps(self) -> int:
        return self.num_rounds * self.local_steps

    @property
    def outer_options(self) -> dict[str, Any]:
        return {"lr": self.outer_rate, "momentum": self.momentum, "nesterov": self.momentum > 0}


class Replica:
    """The model, the inner optimizer and the batches of one rank."""

    def __init__(self, run: Run, rank: int) -> None:
        task = TASKS[run.task]
        torch.manual_seed(run.seed)
        self.model = resolve_name(task.model)()
        self.optimizer = getattr(torch.optim, task.optimizer)(
            self.model.parameters(), **task.options, fused=True
        )
        self._scheduler = resolve_name(task.schedule)(self.optimizer, run.num_steps)
        self._compute_loss = resolve_name(task.loss)
        self._train, self._test = (resolve_name(task.data)(part) for part in ("train", "test"))
        num_samples = run.num_steps * NUM_HOSTS * run.batch
        epochs = range(math.ceil(num_samples / len(self._train)))
        order = torch.cat([torch.randperm(len(self._train)) for _ in epochs])[:num_samples]
        self._batches = iter(order.view(-1, NUM_HOSTS, run.batch)[:, rank])
        torch.manual_seed(NUM_HOSTS * (run.seed + 1) + rank)  # Each rank has its own dropout.

    def train(self, num_steps: int) -> None:
        for _ in range(num_steps):
            inputs, targets = self._train[next(self._batches)]
            self.optimizer.zero_grad()
            self._compute_loss(self.model(inputs), targets).backward()
            self.optimizer.step()
            self._scheduler.step()

    @torch.no_grad()
    def held_out_loss(self) -> float:
        inputs, targets = self._test.tensors
        return float(self._compute_loss(self.model.eval()(inputs), targets))


def emulate(run: Run) -> float:
    """Return the held-out loss of a run. As in torchft, each replica keeps its own buffers."""
    replicas = [Replica(run, rank) for rank in range(NUM_HOSTS)]
    copies = list(zip(*(replica.model.parameters() for replica in replicas), strict=True))
    shared = [parameters[0].detach().clone() for parameters in copies]
    outer = torch.optim.SGD(shared, **run.outer_options)
    for _ in range(run.num_rounds):
        for replica in replicas:
            replica.train(run.local_steps)
        with torch.no_grad():
            for weights, parameters in zip(shared, copies, strict=True):
                weights.grad = weights - torch.stack(parameters).mean(0)
            outer.step()
            for weights, parameters in zip(shared, copies, strict=True):
                for parameter in parameters:
                    parameter.copy_(weights)
    return replicas[0].held_out_loss()
