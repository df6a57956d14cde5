import torch
from torch import nn
from torch.utils.data import TensorDataset


def model():
    return nn.Linear(4, 2)


def trunk():
    return nn.Linear(4, 4)


def samples():
    return torch.randn(32, 4, generator=torch.Generator().manual_seed(0))


def points():
    return TensorDataset(samples(), (samples().sum(1) > 0).long())
