"""The code that every clinic has: the model and its metric."""

import torch
from torch import nn


class Network(nn.Sequential):
    """Scales its inputs by round figures that all agree on, since nobody sees all data."""

    def __init__(self) -> None:
        super().__init__(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 2))
        self.register_buffer("usual", torch.tensor([16.0, 25.0, 0.13, 0.1]))
        self.register_buffer("spread", torch.tensor([5.0, 6.0, 0.02, 0.07]))

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        """The score of each diagnosis."""
        return super().forward((rows - self.usual) / self.spread)


def accuracy(predictions: torch.Tensor, targets: torch.Tensor) -> float:
    """The fraction of correct diagnoses."""
    return (predictions.argmax(1) == targets).double().mean().item()
