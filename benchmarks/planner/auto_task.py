"""The task of the benchmark of decisions: the next character of Shakespeare, by three models.

Two have the same transformer and cost about the same a sample; `large` also looks up pairs of
characters in a table, and so has ten times as many parameters to exchange. `recurrent` is an LSTM.
An epoch is short, for the model is scored once an epoch; it also bounds the local steps.

Run by itself it prints the loss curves of one process, from which the targets are chosen:

    python -m benchmarks.planner.auto_task
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks.common import shakespeare

WIDTH, NUM_BLOCKS, NUM_HEADS = 64, 2, 4
PAIR_WIDTH = 232  # of the table of pairs
BATCH = 48  # windows of a step, over all hosts
NUM_TRAIN = 1536  # windows of an epoch: 32 steps
NUM_TEST = 32  # held-out windows that are scored


@dataclass(frozen=True)
class Size:
    """One of the models, and what it is to reach."""

    network: str  # its function here
    target: float  # held-out loss, nats a character: some 10 s of the fastest host alone
    lr: float  # of Adam


SIZES = {
    "small": Size("small", 2.32, 4e-3),
    "large": Size("large", 2.29, 2e-3),
    "recurrent": Size("recurrent", 2.13, 4e-3),
}


class Transformer(nn.Module):
    """A decoder over characters, without dropout; told of pairs of them where `pair_width` > 0."""

    def __init__(self, pair_width: int = 0) -> None:
        super().__init__()
        num_chars, window = shakespeare.NUM_CHARS, shakespeare.WINDOW
        self.characters, self.places = nn.Embedding(num_chars, WIDTH), nn.Embedding(window, WIDTH)
        self.pairs = nn.Embedding(num_chars**2, pair_width) if pair_width else None
        self.narrow = nn.Linear(pair_width, WIDTH) if pair_width else None
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                WIDTH, NUM_HEADS, 4 * WIDTH, 0.0, F.gelu, batch_first=True, norm_first=True
            )
            for _ in range(NUM_BLOCKS)
        )
        self.last, self.guess = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, num_chars)
        mask_TT = nn.Transformer.generate_square_subsequent_mask(window)
        self.register_buffer("mask_TT", mask_TT, persistent=False)

    def forward(self, x_BT: Tensor) -> Tensor:
        """Logits of the next character at each place, B×T×V."""
        x_BTD = self.characters(x_BT) + self.places.weight
        if self.pairs is not None and self.narrow is not None:
            before_BT = F.pad(x_BT, (1, 0))[:, :-1]
            pairs_BT = before_BT * shakespeare.NUM_CHARS + x_BT
            x_BTD = x_BTD + self.narrow(self.pairs(pairs_BT))
        for block in self.blocks:
            x_BTD = block(x_BTD, src_mask=self.mask_TT, is_causal=True)
        return self.guess(self.last(x_BTD))


class Recurrent(nn.Module):
    """An LSTM over characters."""

    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(shakespeare.NUM_CHARS, WIDTH)
        self.lstm = nn.LSTM(WIDTH, 3 * WIDTH, batch_first=True)
        self.guess = nn.Linear(3 * WIDTH, shakespeare.NUM_CHARS)

    def forward(self, x_BT: Tensor) -> Tensor:
        """Logits of the next character at each place, B×T×V."""
        return self.guess(self.lstm(self.characters(x_BT))[0])


def recurrent() -> nn.Module:
    """0.21 M parameters."""
    return Recurrent()


def small() -> nn.Module:
    """0.11 M parameters."""
    return Transformer()


def large() -> nn.Module:
    """1.1 M parameters."""
    return Transformer(PAIR_WIDTH)


def train_set() -> TensorDataset:
    """`NUM_TRAIN` windows spread evenly over the first 90 % of the text."""
    text = shakespeare.encoded()
    return shakespeare.windows(text[: len(text) * 9 // 10], NUM_TRAIN)


def test_set() -> TensorDataset:
    """`NUM_TEST` windows spread evenly over the last 10 % of the text."""
    text = shakespeare.encoded()
    return shakespeare.windows(text[len(text) * 9 // 10 :], NUM_TEST)


def begin(size: str, seed: int) -> nn.Module:
    """The model with which every arm begins."""
    torch.manual_seed(seed)
    network: nn.Module = globals()[SIZES[size].network]()
    return network


def adam(model: nn.Module, size: str) -> torch.optim.Optimizer:
    """The optimizer of every arm."""
    return torch.optim.Adam(model.parameters(), lr=SIZES[size].lr, fused=True)


def batches(seed: int) -> Iterator[list[int]]:
    """The windows of each global step, for ever: the order in which a coterie job learns them."""
    return shakespeare.batches(seed, NUM_TRAIN, BATCH)


@torch.no_grad()
def held_out_loss(model: nn.Module) -> float:
    """The loss over the whole test set."""
    x_ST, y_ST = test_set().tensors
    return float(shakespeare.loss(model(x_ST), y_ST))
