"""Simulated jobs with timed rounds, and a model that counts its training samples."""

from __future__ import annotations

import random
from functools import partial

import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.engines.simulation.faults import Fault
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.world import Device, Link, World
from tests.support.simulated_jobs import job

NUM_TRAIN, BATCH = 475, 12
TIMED = "chain(Timed(5), Reduce(), Outer(1.0))"


class Counter(nn.Module):
    """Has one parameter for each sample, which SGD raises by 1 when it trains on that sample."""

    def __init__(self):
        super().__init__()
        self.counts = nn.Parameter(torch.zeros(NUM_TRAIN))

    def forward(self, indices):
        return self.counts[indices]


def counting(**options):
    pairs = TensorDataset(torch.arange(NUM_TRAIN), torch.arange(NUM_TRAIN))
    task = Supervised("count", Counter, pairs, pairs, lambda counts, _: -counts.sum())
    return LearnerSetup(task, partial(torch.optim.SGD, lr=1.0), **options)


def world(names="abc", latency_s=0.005):
    devices = tuple(Device(name, 0.002, 0.02) for name in names)
    links = tuple(Link(a, b, latency_s, 1e9) for a in names for b in names if a < b)
    return World(devices, links, BATCH, NUM_TRAIN)


def timed_job(**given):
    agents = {"use_all": True}
    defaults = {"strategy": TIMED, "batch": BATCH, "until": {"epochs": 3}, "agents": agents}
    return job(**defaults | given)


def competing(seed, until_s=15.0, name="a"):
    """Halve an agent's speed at random moments."""
    rng, faults, now_s = random.Random(seed), [], 2.0
    while now_s < until_s:
        now_s += rng.uniform(0.3, 2.0)
        faults.append(Fault(name, now_s, kind="slow", factor=0.5 if len(faults) % 2 else 2.0))
    return faults


def of_kind(result, kind):
    return [event for event in result.events if event["kind"] == kind]
