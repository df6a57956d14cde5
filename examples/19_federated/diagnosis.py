"""The code that every clinic has: the model and its metric."""

import torch
from torch import nn


class Network(nn.Sequential):
    """An MLP that scales its inputs by public constants, since nobody sees all the data."""

    def __init__(self) -> None:
        super().__init__(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 2))
        self.register_buffer("mean", torch.tensor([16.0, 25.0, 0.13, 0.1]))
        self.register_buffer("std", torch.tensor([5.0, 6.0, 0.02, 0.07]))

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        return super().forward((rows - self.mean) / self.std)


def accuracy(predictions: torch.Tensor, targets: torch.Tensor) -> float:
    return (predictions.argmax(1) == targets).double().mean().item()
