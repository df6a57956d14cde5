"""Next-character prediction on Tiny Shakespeare with a small transformer.

Job files and baseline scripts both use this module, so that every arm trains the same task.
Shape suffixes: B windows, T characters per window, D width, V vocabulary size.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks.common.data import data_file

WINDOW = 32  # context length
WIDTH, NUM_BLOCKS, NUM_HEADS = 144, 4, 4  # 1.03 M parameters, 4.1 MB as float32
NUM_CHARS = 65
BATCH = 16  # global batch size
NUM_TRAIN = 1600  # 100 steps per epoch
NUM_TEST = 64
LEARNING_RATE = 3e-3  # the best of 1e-3, 2e-3 and 3e-3 for Adam in one process
TARGET = 2.26  # held-out loss in nats per character, which one process reaches after 156 steps
SOURCE = "https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt"


class Block(nn.Module):
    """A pre-norm transformer block with causal attention (Xiong et al. 2020)."""

    def __init__(self) -> None:
        super().__init__()
        self.before_attention, self.before_mix = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.attend, self.attended = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.mix = nn.Sequential(
            nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x_BTD: Tensor) -> Tensor:
        parts = self.attend(self.before_attention(x_BTD)).chunk(3, dim=-1)
        q, k, v = (part.unflatten(-1, (NUM_HEADS, -1)).transpose(1, 2) for part in parts)
        seen = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x_BTD = x_BTD + self.attended(seen.transpose(1, 2).flatten(2))
        return x_BTD + self.mix(self.before_mix(x_BTD))


class Transformer(nn.Module):
    """A decoder-only transformer without dropout."""

    def __init__(self) -> None:
        super().__init__()
        self.characters, self.places = nn.Embedding(NUM_CHARS, WIDTH), nn.Embedding(WINDOW, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(NUM_BLOCKS)))
        self.last, self.guess = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, NUM_CHARS)

    def forward(self, x_BT: Tensor) -> Tensor:
        placed_BTD = self.characters(x_BT) + self.places.weight[: x_BT.shape[1]]
        return self.guess(self.last(self.blocks(placed_BTD)))


def network() -> nn.Module:
    return Transformer()


def loss(logits_BTV: Tensor, targets_BT: Tensor) -> Tensor:
    return F.cross_entropy(logits_BTV.flatten(0, 1), targets_BT.flatten())


def likelihood(logits_BTV: Tensor, targets_BT: Tensor) -> float:
    """Compute exp(−loss), because a job can only stop at a metric that rises."""
    return float(torch.exp(-loss(logits_BTV, targets_BT)))


def train_set() -> TensorDataset:
    text = encoded()
    return windows(text[: len(text) * 9 // 10], NUM_TRAIN)


def test_set() -> TensorDataset:
    text = encoded()
    return windows(text[len(text) * 9 // 10 :], NUM_TEST)


def windows(text: Tensor, num: int) -> TensorDataset:
    """Cut `num` evenly spaced windows from the text, with targets shifted by one character.

    >>> windows(torch.arange(100), 2)[1][0][:3]
    tensor([67, 68, 69])
    """
    starts = torch.linspace(0, len(text) - WINDOW - 1, num, dtype=torch.float64).long()
    places = starts[:, None] + torch.arange(WINDOW)
    return TensorDataset(text[places], text[places + 1])


@functools.cache
def encoded() -> Tensor:
    text = data_file("tinyshakespeare/input.txt", SOURCE).read_text(encoding="utf-8")
    numbers = {character: number for number, character in enumerate(sorted(set(text)))}
    return torch.tensor([numbers[character] for character in text])


def batches(seed: int, num_train: int = NUM_TRAIN, batch: int = BATCH) -> Iterator[list[int]]:
    """Yield the indices of each global batch forever, in the order that Coterie uses."""
    data_epoch = 0
    while True:
        order = np.random.default_rng([seed, data_epoch]).permutation(num_train).tolist()
        yield from (order[start : start + batch] for start in range(0, num_train, batch))
        data_epoch += 1


def begin(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return network()


@torch.no_grad()
def held_out_loss(model: nn.Module) -> float:
    return float(loss(model(test_set().tensors[0]), test_set().tensors[1]))
