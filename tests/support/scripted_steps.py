"""A small supervised task whose losses a test can spoil at chosen passes."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.tasks.supervised import Supervised
from tests.support.simulated_jobs import INPUTS, TARGETS, accuracy


def network():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))


class ScriptedTask(Supervised):
    """`factors` has a factor of the loss, or an exception, by the number of the training pass."""

    def __init__(self, factors=(), model=network, **options):
        pairs = TensorDataset(INPUTS, TARGETS)
        super().__init__("t", model, pairs, pairs, metrics={"accuracy": accuracy}, **options)
        vars(self).update(factors=dict(factors), num_passes=0)

    def loss(self, model, batch):
        vars(self)["num_passes"] += torch.is_grad_enabled()
        factor = self.factors.get(self.num_passes, 1.0)
        if isinstance(factor, Exception):
            raise factor
        return super().loss(model, batch) * factor
