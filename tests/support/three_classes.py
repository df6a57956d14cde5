"""A tiny classifier whose most frequent class has 70% of the samples."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import coterie
from coterie.tasks.supervised import Supervised

LABELS = torch.tensor([0] * 10 + [1] * 20 + [2] * 70)
INPUTS = F.one_hot(LABELS).float()


def classifier(name="t", inputs=INPUTS, **metrics):
    data = TensorDataset(inputs, LABELS)
    return Supervised(name, lambda: nn.Linear(3, 3), data, data, metrics=metrics)


def train(task, folder, lr=0.5, **options):
    options = {"until": {"epochs": 4}, "batch": 20, "agents": 1, "runs": folder} | options
    return coterie.train(task, optimizer=lambda p: torch.optim.SGD(p, lr), **options)
