"""A Fashion-MNIST classifier whose parameters are far larger than the activations of a batch."""

from __future__ import annotations

from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

NUM_PIXELS = 28 * 28
NUM_CLASSES = 10
WIDTH = 128  # of the activations that cross a cut
INNER_WIDTH = 8192
NUM_BLOCKS = 4


class Block(nn.Module):
    """The feed-forward half of a transformer's block."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.up = nn.Linear(WIDTH, INNER_WIDTH)
        self.down = nn.Linear(INNER_WIDTH, WIDTH)

    def forward(self, hidden: Tensor) -> Tensor:
        return hidden + self.down(self.up(self.norm(hidden)).relu())


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Linear(NUM_PIXELS, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(NUM_BLOCKS)))
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, NUM_CLASSES)

    def forward(self, images: Tensor) -> Tensor:
        hidden = self.blocks(self.embedding(images.flatten(1)))
        return self.head(self.norm(hidden))


def images(name: str) -> TensorDataset:
    """Load a file of images and labels that the benchmark has written beside this module."""
    return TensorDataset(*torch.load(Path(__file__).with_name(name)))
