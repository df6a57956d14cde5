"""The three character models of the planner benchmark.

`small` and `large` share a transformer and cost about the same per sample. `large` adds a bigram
embedding, and so has ten times as many parameters to exchange. `recurrent` is an LSTM. Epochs are
short, because the model is evaluated once per epoch.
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
PAIR_WIDTH = 232  # width of the bigram embedding
BATCH = 48  # global batch size
NUM_TRAIN = 1536  # 32 steps per epoch
NUM_TEST = 32


@dataclass(frozen=True)
class Size:
    network: str  # the name of a function in this module
    target: float  # held-out loss in nats per character, reached in about 10 s by the fastest host
    lr: float


SIZES = {
    "small": Size("small", 2.32, 4e-3),
    "large": Size("large", 2.29, 2e-3),
    "recurrent": Size("recurrent", 2.13, 4e-3),
}


class Transformer(nn.Module):
    """A character transformer, with a bigram embedding if `pair_width` is positive."""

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
        x_BTD = self.characters(x_BT) + self.places.weight
        if self.pairs is not None and self.narrow is not None:
            before_BT = F.pad(x_BT, (1, 0))[:, :-1]
            pairs_BT = before_BT * shakespeare.NUM_CHARS + x_BT
            x_BTD = x_BTD + self.narrow(self.pairs(pairs_BT))
        for block in self.blocks:
            x_BTD = block(x_BTD, src_mask=self.mask_TT, is_causal=True)
        return self.guess(self.last(x_BTD))


class Recurrent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(shakespeare.NUM_CHARS, WIDTH)
        self.lstm = nn.LSTM(WIDTH, 3 * WIDTH, batch_first=True)
        self.guess = nn.Linear(3 * WIDTH, shakespeare.NUM_CHARS)

    def forward(self, x_BT: Tensor) -> Tensor:
        return self.guess(self.lstm(self.characters(x_BT))[0])


def recurrent() -> nn.Module:
    return Recurrent()


def small() -> nn.Module:
    return Transformer()


def large() -> nn.Module:
    return Transformer(PAIR_WIDTH)


def train_set() -> TensorDataset:
    text = shakespeare.encoded()
    return shakespeare.windows(text[: len(text) * 9 // 10], NUM_TRAIN)


def test_set() -> TensorDataset:
    text = shakespeare.encoded()
    return shakespeare.windows(text[len(text) * 9 // 10 :], NUM_TEST)


def begin(size: str, seed: int) -> nn.Module:
    torch.manual_seed(seed)
    network: nn.Module = globals()[SIZES[size].network]()
    return network


def adam(model: nn.Module, size: str) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters(), lr=SIZES[size].lr, fused=True)


def batches(seed: int) -> Iterator[list[int]]:
    return shakespeare.batches(seed, NUM_TRAIN, BATCH)


@torch.no_grad()
def held_out_loss(model: nn.Module) -> float:
    x_ST, y_ST = test_set().tensors
    return float(shakespeare.loss(model(x_ST), y_ST))
