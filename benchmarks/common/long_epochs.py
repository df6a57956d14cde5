"""A one-block transformer with long epochs, for benchmarks with many local steps."""

from __future__ import annotations

from torch import nn
from torch.utils.data import TensorDataset

from benchmarks.common.shakespeare import Transformer, encoded, windows

NUM_TRAIN = 61_440  # ten rounds of 48 steps with a batch of 128


def network() -> nn.Module:
    model = Transformer()
    model.blocks = model.blocks[:1]
    return model


def train_set() -> TensorDataset:
    text = encoded()
    return windows(text[: len(text) * 9 // 10], NUM_TRAIN)
