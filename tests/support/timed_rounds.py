"""Simulated jobs with timed rounds, and a model that counts its training samples."""

from __future__ import annotations

import random
from collections import defaultdict
from functools import partial
from itertools import pairwise

import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.engines.simulation.faults import Fault
from coterie.runs.log.audit import audit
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


def final_workers(result):
    assert not of_kind(result, "error")
    return [result.workers[name] for name in result.checkpoints[-1].meta["members"]]


def exchanges(events):
    """Return the `committed` events of each exchange, whose `block` events are adjacent."""
    firsts, grouped = {}, defaultdict(list)
    for before, event in pairwise([{"kind": ""}, *events]):
        if event["kind"] == "block":
            number = event["first_round"]
            firsts[number] = firsts[number - 1] if before["kind"] == "block" else number
        elif event["kind"] == "committed":
            grouped[firsts[event["last_round"]]].append(event)
    return list(grouped.values())


def logged_weights(rounds, order):
    """Return weights that hold each logged sample once, weighted by its agent's work."""
    expected = torch.zeros(NUM_TRAIN)
    for events in rounds:
        by_agent = defaultdict(list)
        for event in events:
            for name, spans in event["leases"].items():
                by_agent[name] += order.indices(event["data_epoch"], spans)
        for indices in by_agent.values():
            counts = torch.tensor(indices).bincount(minlength=NUM_TRAIN)
            expected += counts * len(indices) / sum(map(len, by_agent.values()))
    return expected


def assert_weights_match_the_log(events, workers):
    expected = logged_weights(exchanges(events), workers[0].sample_order)
    for worker in workers:
        torch.testing.assert_close(worker.learner.vector(), expected, atol=1e-4, rtol=0)
    assert audit(events).is_exact
    assert sorted(audit(events).epochs) == [0, 1, 2]
