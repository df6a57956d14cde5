"""The models that the serving benchmarks use."""

from __future__ import annotations

from itertools import pairwise

import torch
from torch import nn
from torch.utils.data import TensorDataset

SHAPES = {"mlp": (784,), "cnn": (1, 28, 28), "mobilenet": (3, 224, 224)}


def mlp():
    return nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10))


def cnn():
    return nn.Sequential(
        nn.Conv2d(1, 32, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(32, 64, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(64 * 7 * 7, 10),
    )


def mobilenet():
    """Build MobileNet v1 with the width multiplier 0.25, a size for CPUs and small devices."""

    def convolution(*arguments, **options):
        layer = nn.Conv2d(*arguments, bias=False, **options)
        return [layer, nn.BatchNorm2d(layer.out_channels), nn.ReLU(inplace=True)]

    layers = convolution(3, 8, 3, stride=2, padding=1)
    widths = [8, 16, 32, 32, 64, 64, *[128] * 6, 256, 256]
    for before, after in pairwise(widths):
        stride = 2 if after > before > 8 else 1
        layers += convolution(before, before, 3, stride=stride, padding=1, groups=before)
        layers += convolution(before, after, 1)
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(256, 10))


def samples(kind):
    return TensorDataset(torch.zeros(64, *SHAPES[kind]), torch.arange(64) % 10)
