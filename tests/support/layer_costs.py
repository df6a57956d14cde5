"""A chain of layers, and the costs that an agent measures for it."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.rounds.agents.profiling.layer_costs import measure_layers
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.rounds.agents.conftest import run_on_virtual_clock

ROWS = torch.randn(40, 8)
PAIRS = TensorDataset(ROWS, torch.zeros(40, dtype=torch.long))


def body() -> nn.Module:
    return nn.Sequential(
        nn.Sequential(nn.Linear(8, 16), nn.ReLU(inplace=True), nn.Dropout(0.5)),
        nn.Linear(16, 4),
    )


def learner(
    build: Callable[[], nn.Module], optimizer: Any = torch.optim.SGD, device: str = "cpu"
) -> ModelLearner:
    task = Supervised("t", build, PAIRS, PAIRS)
    setup = LearnerSetup(task, lambda parameters: optimizer(parameters, lr=0.1), device=device)
    return ModelLearner(setup)


def measured(mine: ModelLearner, seconds: Callable[[int], float] = lambda at: 1.0) -> Any:
    """On a virtual clock, by the number of the computation."""
    num = count()
    return run_on_virtual_clock(measure_layers(mine, [0, 1, 2, 3]), lambda _: seconds(next(num)))
