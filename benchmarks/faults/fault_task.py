"""The task of the fault benchmark: a small character model with slow data loading.

Loading dominates each step, so that three processes scale even on two cores.
Shape suffixes: B windows, T characters per window, D width, V vocabulary size.
"""

from __future__ import annotations

import functools
import time
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks.common import shakespeare

BATCH = 48  # global batch size
NUM_TRAIN = 4800  # 100 steps per epoch, so that many epochs can be audited
MS_PER_SAMPLE = 2.0
WIDTH, SEEN = 64, 8  # hidden width and kernel size
LEARNING_RATE = shakespeare.LEARNING_RATE


class FromDisk(TensorDataset):
    """A dataset that sleeps for `ms_per_sample` for each sample it returns."""

    def __init__(self, tensors: tuple[Tensor, ...], ms_per_sample: float) -> None:
        super().__init__(*tensors)
        self.ms_per_sample = ms_per_sample

    def __getitems__(self, indices: list[int]) -> list[tuple[Tensor, ...]]:
        time.sleep(self.ms_per_sample / 1e3 * len(indices))
        return [self[index] for index in indices]

    def batch(self, indices: list[int]) -> tuple[Tensor, ...]:
        time.sleep(self.ms_per_sample / 1e3 * len(indices))
        return tuple(tensor[indices] for tensor in self.tensors)


class Pairs(nn.Module):
    """A causal convolution over bigram embeddings, with 0.3 million parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.pairs = nn.Embedding(shakespeare.NUM_CHARS**2, WIDTH)
        self.look_back = nn.Conv1d(WIDTH, WIDTH, kernel_size=SEEN)
        self.guess = nn.Linear(WIDTH, shakespeare.NUM_CHARS)

    def forward(self, x_BT: Tensor) -> Tensor:
        before_BT = F.pad(x_BT, (1, 0))[:, :-1]
        pairs_BTD = self.pairs(before_BT * shakespeare.NUM_CHARS + x_BT)
        past_BDT = F.pad(pairs_BTD.transpose(1, 2), (SEEN - 1, 0))
        seen_BTD = torch.relu(self.look_back(past_BDT)).transpose(1, 2)
        return self.guess(seen_BTD + pairs_BTD)


def network() -> nn.Module:
    return Pairs()


def train_set(ms_per_sample: float = MS_PER_SAMPLE) -> FromDisk:
    text = shakespeare.encoded()
    train = shakespeare.windows(text[: len(text) * 9 // 10], NUM_TRAIN)
    return FromDisk(train.tensors, ms_per_sample)


def begin(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return network()


def batch_at(seed: int, step: int) -> list[int]:
    """Return the indices of a global step, counted from 0, in the order that Coterie uses.

    >>> len(batch_at(0, 1000)), batch_at(0, 0) == batch_at(0, 100)
    (48, False)
    """
    data_epoch, at = divmod(step * BATCH, NUM_TRAIN)
    return _order(seed, data_epoch)[at : at + BATCH]


@functools.lru_cache(maxsize=2)
def _order(seed: int, data_epoch: int) -> list[int]:
    order: list[Any] = np.random.default_rng([seed, data_epoch]).permutation(NUM_TRAIN).tolist()
    return order
