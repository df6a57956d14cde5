"""A model of 115 kB that sleeps instead of computing, so that many runs fit on a few cores."""

import time

import torch
from torch import nn
from torch.utils.data import TensorDataset

WIDTH, NUM_LAYERS, LAYER_S = 96, 3, 0.07


class SlowLayer(nn.Linear):
    def forward(self, x_BD):
        time.sleep(LAYER_S)
        return super().forward(x_BD).tanh()


def model():
    return nn.Sequential(*(SlowLayer(WIDTH, WIDTH) for _ in range(NUM_LAYERS)))


def train(num_samples=64):
    x_BD = torch.randn(num_samples, WIDTH, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x_BD, (x_BD[:, 0] > 0).long())


def test():
    return train(4)
