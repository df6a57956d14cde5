"""Small Fashion-MNIST models, and a plain PyTorch loop that trains one of them.

`python small_networks.py KIND BATCH SAMPLES EPOCHS SEED` prints when each step ended. If
RANK is set, the process is one of two DDP ranks, and the last number is its held-out loss.
Otherwise that number is NaN.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

SIDE, WIDTH, NUM_CLASSES = 28, 64, 10
NUM_HELD_OUT = 4_096  # the last images, which no model trains on
LEARNING_RATE = 1e-3
IMAGES = Path(__file__).with_name("images.pt")  # written by the benchmark
STORE = Path(__file__).resolve().with_name("store")  # the rendezvous file of DDP


def mlp() -> nn.Module:
    hidden = nn.Linear(SIDE * SIDE, 256), nn.ReLU(), nn.Linear(256, 128), nn.ReLU()
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(128, NUM_CLASSES))


def cnn() -> nn.Module:
    first = nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)
    second = nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)
    head = nn.Flatten(), nn.Linear(32 * 7 * 7, WIDTH), nn.ReLU(), nn.Linear(WIDTH, NUM_CLASSES)
    return nn.Sequential(*first, *second, *head)


def lenet() -> nn.Module:
    """Build a CNN whose steps are so short that the fixed costs of a round matter."""
    first = nn.Conv2d(1, 6, 5), nn.ReLU(), nn.MaxPool2d(2)
    second = nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)
    head = nn.Flatten(), nn.Linear(16 * 4 * 4, WIDTH), nn.ReLU(), nn.Linear(WIDTH, NUM_CLASSES)
    return nn.Sequential(*first, *second, *head)


def wide_cnn() -> nn.Module:
    """Build a CNN with 1.6 million parameters, whose updates are costly to exchange."""
    features = nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()
    head = nn.Linear(16 * 14 * 14, 512), nn.ReLU(), nn.Dropout(0.25), nn.Linear(512, NUM_CLASSES)
    return nn.Sequential(*features, *head)


def batch_norm_cnn() -> nn.Module:
    """Build a deeper CNN, whose running statistics must be synchronised too."""
    net = nn.Sequential()
    for inputs, outputs, stride in ((1, 16, 2), (16, 16, 1), (16, 32, 2), (32, 32, 1)):
        net.extend([nn.Conv2d(inputs, outputs, 3, stride, 1), nn.BatchNorm2d(outputs), nn.ReLU()])
    return net.extend([nn.Flatten(), nn.Linear(32 * 7 * 7, NUM_CLASSES)])


class Lstm(nn.Module):
    """An LSTM that reads an image row by row."""

    def __init__(self) -> None:
        super().__init__()
        self.rows = nn.LSTM(SIDE, 2 * WIDTH, batch_first=True)
        self.head = nn.Linear(2 * WIDTH, NUM_CLASSES)

    def forward(self, images: Tensor) -> Tensor:
        return self.head(self.rows(images[:, 0])[0][:, -1])


class Transformer(nn.Module):
    """A transformer whose tokens are the rows of an image."""

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.head = nn.Linear(SIDE, WIDTH), nn.Linear(WIDTH, NUM_CLASSES)
        self.positions = nn.Parameter(torch.zeros(SIDE, WIDTH))
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, dropout=0.0, batch_first=True)
        self.layers = nn.TransformerEncoder(layer, 2)

    def forward(self, images: Tensor) -> Tensor:
        return self.head(self.layers(self.embed(images[:, 0]) + self.positions).mean(1))


MODELS = {"mlp": mlp, "cnn": cnn, "lstm": Lstm, "transformer": Transformer}
MODELS |= {"lenet": lenet, "wide-cnn": wide_cnn, "batch-norm-cnn": batch_norm_cnn}


def model(kind: str) -> nn.Module:
    return MODELS[kind]()


def samples(num: int, start: int = 0) -> TensorDataset:
    images, labels = torch.load(IMAGES, mmap=True)
    return TensorDataset(images[start : start + num] / 255, labels[start : start + num])


def step(net: nn.Module, optimizer: torch.optim.Optimizer, images: Tensor, labels: Tensor) -> None:
    optimizer.zero_grad()
    nn.functional.cross_entropy(net(images), labels).backward()
    optimizer.step()


@torch.no_grad()
def held_out_loss(net: nn.Module, images: Tensor, labels: Tensor) -> float:
    logits = torch.cat([net.eval()(batch / 255) for batch in images[-NUM_HELD_OUT:].split(128)])
    return float(nn.functional.cross_entropy(logits, labels[-NUM_HELD_OUT:]))


def train_plain(kind: str, batch: int, num_samples: int, num_epochs: int, seed: int) -> None:
    torch.set_flush_denormal(True)  # as agents do
    torch.manual_seed(seed)
    net, rank = model(kind), os.environ.get("RANK")
    loader = DataLoader(samples(num_samples, int(rank or 0) * num_samples), batch, shuffle=True)
    if rank:
        torch.distributed.init_process_group("gloo", STORE.as_uri(), rank=int(rank), world_size=2)
        net = DistributedDataParallel(net)
    optimizer, ends_s = torch.optim.Adam(net.parameters(), LEARNING_RATE), list[float]()
    for _ in range(num_epochs):
        for images, labels in loader:
            step(net, optimizer, images, labels)
            ends_s.append(time.time())
    loss = held_out_loss(net, *torch.load(IMAGES, mmap=True)) if rank else torch.nan
    print(*ends_s, loss, flush=True)


if __name__ == "__main__":
    train_plain(sys.argv[1], *map(int, sys.argv[2:]))
