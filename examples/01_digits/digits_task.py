"""The models, data and metric that job.yaml and two_machines.yaml name, in plain PyTorch.

Shape suffixes: N samples, C classes, P pixels.
"""

from __future__ import annotations

import torch
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from torch import Tensor, nn
from torch.utils.data import TensorDataset

NUM_PIXELS = 64
NUM_CLASSES = 10


def network(num_hidden: int) -> nn.Module:
    """Build an MLP with one hidden layer."""
    return nn.Sequential(
        nn.Linear(NUM_PIXELS, num_hidden),
        nn.ReLU(),
        nn.Linear(num_hidden, NUM_CLASSES),
    )


def conv_network() -> nn.Module:
    """Build a convolutional network that enlarges the images to 32 by 32 pixels."""
    return nn.Sequential(
        nn.Unflatten(1, (1, 8, 8)),
        nn.Upsample(size=32),
        nn.Conv2d(1, 64, 5, padding=2),
        nn.ReLU(),
        nn.Conv2d(64, 64, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(8),
        nn.Flatten(),
        nn.Linear(1024, NUM_CLASSES),
    )


def train_set() -> TensorDataset:
    return split()[0]


def test_set() -> TensorDataset:
    return split()[1]


def accuracy(predictions_NC: Tensor, targets_N: Tensor) -> float:
    return (predictions_NC.argmax(dim=1) == targets_N).double().mean().item()


def split() -> tuple[TensorDataset, TensorDataset]:
    """Split the images with a fixed seed, so that every agent gets the same split."""
    digits = load_digits()
    pixels_NP = torch.tensor(digits.data, dtype=torch.float32) / 16
    targets_N = torch.tensor(digits.target)
    train_N, test_N = train_test_split(range(len(targets_N)), test_size=0.25, random_state=0)
    return (
        TensorDataset(pixels_NP[train_N], targets_N[train_N]),
        TensorDataset(pixels_NP[test_N], targets_N[test_N]),
    )
