"""Augment data so that the result does not depend on the number of agents.

python examples/14_transforms.py
python examples/14_transforms.py --agents 2

The transforms draw from PyTorch's global generator, as those of torchvision do. If you have
torchvision, you can use `torchvision.transforms.v2.Compose([...])` instead.
"""

from __future__ import annotations

import argparse
import functools

import torch
import torch.nn.functional as F
from torch import Tensor, nn

import coterie
from coterie.tasks import digits


class RandomShift(nn.Module):
    """Shift an image by up to `pixels` in each direction, like RandomCrop with padding."""

    def __init__(self, pixels: int) -> None:
        super().__init__()
        self.pixels = pixels

    def forward(self, image: Tensor) -> Tensor:
        height, width = image.shape[-2:]
        padded = F.pad(image, [self.pixels] * 4)
        top, left = torch.randint(2 * self.pixels + 1, (2,)).tolist()
        return padded[..., top : top + height, left : left + width]


class RandomBrightness(nn.Module):
    """Scale the brightness of an image by a random factor, like ColorJitter."""

    def __init__(self, amount: float) -> None:
        super().__init__()
        self.amount = amount

    def forward(self, image: Tensor) -> Tensor:
        return image * torch.empty(()).uniform_(1 - self.amount, 1 + self.amount)


def train_set() -> coterie.Transformed:
    """Return digits that are augmented differently in each epoch."""
    augment = nn.Sequential(RandomShift(1), RandomBrightness(0.3))
    return coterie.Transformed(digits.train_set(), augment, seed=0)


def main(num_agents: int, num_epochs: int) -> None:
    task = coterie.Supervised(
        "augmented-digits",
        functools.partial(digits.model, width=8),
        train_set,
        digits.test_set,
        metrics={"accuracy": digits.accuracy},
    )
    result = coterie.train(
        task,
        optimizer=functools.partial(torch.optim.AdamW, lr=0.005),
        batch=64,
        until={"epochs": num_epochs},
        agents=num_agents,
    )
    print({name: round(value, 3) for name, value in result.summary["metrics"].items()})


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--agents", type=int, default=1)
    parser.add_argument("--epochs", type=int, default=5)
    args = parser.parse_args()
    main(args.agents, args.epochs)
