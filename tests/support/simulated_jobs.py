"""A small classification job on simulated machines."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.config.job import CallableRef, Job, TaskSpec
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.world import Device, Link, World

NUM_TRAIN, BATCH = 60, 8
INPUTS = torch.randn(NUM_TRAIN, 4, generator=torch.Generator().manual_seed(1))
TARGETS = (INPUTS @ torch.randn(4, 3, generator=torch.Generator().manual_seed(2))).argmax(1)

Optimizer = Callable[[list[nn.Parameter]], torch.optim.Optimizer]


def accuracy(predictions: Tensor, targets: Tensor) -> float:
    return (predictions.argmax(1) == targets).double().mean().item()


def supervised(model: Callable[[], nn.Module], inputs: Tensor = INPUTS) -> Supervised:
    pairs = TensorDataset(inputs, TARGETS[: len(inputs)])
    return Supervised("t", model, pairs, pairs, metrics={"accuracy": accuracy})


def adam(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.Adam(parameters, lr=0.02)


def setup(optimizer: Optimizer = adam, **options: Any) -> LearnerSetup:
    return LearnerSetup(
        options.pop("task", supervised(lambda: nn.Linear(4, 3))), optimizer, **options
    )


def world(names: str = "abc", latency_s: float = 1e-5) -> World:
    pace = {"a": 0.008, "b": 0.012, "c": 0.02, "d": 0.015}
    devices = tuple(Device(name, 0.01, pace[name], 10**6) for name in names)
    links = tuple(
        Link(x, y, latency_s, 1e9) for i, x in enumerate(names) for y in list(names)[i + 1 :]
    )
    return World(devices, links, BATCH, NUM_TRAIN)


def job(**given: Any) -> Job:
    spec = TaskSpec(
        model=CallableRef(call="m:n"),
        train=CallableRef(call="m:t"),
        test=CallableRef(call="m:t"),
        metrics={"accuracy": CallableRef(call="m:a")},
    )
    fields: dict[str, Any] = {
        "name": "s",
        "task": spec,
        "optimizer": CallableRef(call="torch.optim:Adam"),
        "batch": BATCH,
        "until": {"epochs": 4.0},
        "strategy": "all-reduce",
        **given,
    }
    return Job(**fields)


def play(made: Job, faults: Sequence[Fault] = (), where: World | None = None) -> Simulation:
    """Run until a limit of virtual time, so that a run that hangs fails the test."""
    with torch.random.fork_rng(devices=[]):
        simulation = Simulation(made, setup(), where or world(), faults)
        simulation.outcome = simulation.run(limit_s=60)  # type: ignore[attr-defined]
    return simulation
