"""Small models whose calls agents can or cannot divide, and their data."""

import threading

import torch
from torch import nn

from tests.support.plain_loops import seeded

X = torch.randn(32, 3, generator=seeded(), dtype=torch.float64)
Y = (X[:, 0] > 0).long() + (X[:, 1] > 1)


def own(name):
    """Return a list of this thread, in which Coterie does not look for what a model has stored."""
    return vars(threading.current_thread()).setdefault(name, [])


class CountingLinear(nn.Linear):
    def forward(self, x):
        own("sizes").append(len(x))
        return super().forward(x)


class Net(nn.Module):
    def __init__(self, norm=nn.Identity):
        super().__init__()
        self.layers = nn.Sequential(CountingLinear(3, 4), norm(4), nn.Tanh(), nn.Linear(4, 3))

    def forward(self, x):
        return self.layers(x)


class Squeezing(Net):
    def forward(self, x):
        return self.layers(x).squeeze()


class Centring(Net):
    def forward(self, x):
        return self.layers(x - x.mean(0))


class Keeping(Net):
    def forward(self, x):
        self.hidden = self.layers[0](x)
        return self.layers[1:](self.hidden)


class Sampling(Net):
    def forward(self, x):
        mean = self.layers(x)
        return mean + torch.randn_like(mean), mean
