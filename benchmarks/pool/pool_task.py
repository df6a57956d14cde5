"""A model of 80 kB, which evaluates a small network at many points for each sample.

A job that gains from further hosts has 64 samples in a step of about half a second. A job that
does not gain has one sample in a step of about a tenth of a second, which agents cannot divide.
"""

import torch
from torch import nn
from torch.utils.data import TensorDataset

NUM_FEATURES, WIDTH, DEPTH = 16, 96, 6
CHUNK_POINTS = 256  # With chunks that fit into the cache, each point costs the same in any batch.


class PointModel(nn.Module):
    def __init__(self, num_points):
        super().__init__()
        self.num_points = num_points
        self.embed = nn.Linear(NUM_FEATURES, WIDTH)
        self.place = nn.Linear(1, WIDTH)
        self.block = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
        self.classify = nn.Linear(WIDTH, 2)

    def forward(self, x_BF):
        places_PD = self.place(torch.linspace(-1, 1, self.num_points)[:, None])
        points_ND = (self.embed(x_BF)[:, None] + places_PD).flatten(0, 1)
        logits_NC = torch.cat([self._logits(each) for each in points_ND.split(CHUNK_POINTS)])
        return logits_NC.view(len(x_BF), self.num_points, -1).mean(1)

    def _logits(self, points_ND):
        for _ in range(DEPTH):
            points_ND = points_ND + self.block(points_ND) / DEPTH
        return self.classify(points_ND)


def model(batch):
    return PointModel(3072 if batch == 1 else 256)


def samples(num_samples):
    x_BF = torch.randn(num_samples, NUM_FEATURES, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x_BF, (x_BF[:, 0] > 0).long())
