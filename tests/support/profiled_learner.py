"""A small learner whose steps an agent can measure."""

from __future__ import annotations

import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner

PAIRS = TensorDataset(torch.randn(40, 8), torch.zeros(40, dtype=torch.long))


def learner() -> ModelLearner:
    task = Supervised("t", lambda: nn.Sequential(nn.Linear(8, 4), nn.ReLU()), PAIRS, PAIRS)
    return ModelLearner(LearnerSetup(task, lambda parameters: torch.optim.Adam(parameters)))
