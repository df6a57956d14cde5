"""A small classifier whose forward pass keeps computing until it has used a fixed CPU time.

The speed of a shared core varies by more than the schedulers differ. With a fixed time for each
sample, a job needs the same CPU time on every side, and hosts are as fast as their quotas say.
"""

import time

import torch
from torch import nn
from torch.utils.data import TensorDataset

NUM_FEATURES, WIDTH = 16, 128


class PaddedModel(nn.Module):
    def __init__(self, sample_cpu_s):
        super().__init__()
        self.sample_cpu_s = sample_cpu_s
        hidden = (nn.Linear(NUM_FEATURES, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU())
        self.layers = nn.Sequential(*hidden, nn.Linear(WIDTH, 2))

    def forward(self, x_BF):
        until_s = time.thread_time() + self.sample_cpu_s * len(x_BF)
        logits_BC = self.layers(x_BF)
        padding_DD = torch.ones(WIDTH, WIDTH)
        while time.thread_time() < until_s:
            torch.mm(padding_DD, padding_DD)
        return logits_BC


def samples(num_samples):
    x_BF = torch.randn(num_samples, NUM_FEATURES, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x_BF, (x_BF[:, 0] > 0).long())
