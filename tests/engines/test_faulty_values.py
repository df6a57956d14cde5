"""One agent computes wrong but finite values, and the model is as good as without that agent."""

from __future__ import annotations

import random
from functools import cache, partial
from typing import NamedTuple

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.agents.group.member import GroupMember
from coterie.engines.simulation.simulation import Simulation
from coterie.runs.log.audit import audit
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.world import Device, Link, World
from tests.engines.conftest import job

NUM_TRAIN, BATCH, NUM_EPOCHS = 2_400, 48, 4
TIMED = "chain(Timed(4), ErrorFeedback(Int4()), Reduce(), Outer(0.9, 0.3, nesterov=True))"
STRATEGIES = ["all-reduce", "all-reduce-int8", "diloco(8)", TIMED]
OPTIMIZERS = {
    "sgd": partial(torch.optim.SGD, lr=0.05, momentum=0.9),
    "adam": partial(torch.optim.Adam, lr=0.01),
    "too fast": partial(torch.optim.SGD, lr=30.0, momentum=0.9),
}


def points(num, seed):
    inputs = torch.randn(num, 20, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(inputs, inputs[:, :5].argmax(1))


def network():
    return nn.Sequential(nn.Linear(20, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 5))


class Fault(NamedTuple):
    agent: str
    place: str  # "outputs", "activations" or "gradient"
    factor: float
    first_step: int
    num_steps: int = 10**9

    def install(self, patch):
        begin = GroupMember.__post_init__
        num_calls = 0

        def spoil(module, _, outputs):
            nonlocal num_calls
            num_calls += module.training
            if not (module.training and 0 <= num_calls - self.first_step < self.num_steps):
                return outputs
            if self.place == "gradient":
                outputs.register_hook(lambda gradient: gradient * self.factor)
                return outputs
            return outputs * self.factor

        def begin_faulty(member):
            begin(member)
            if member.name == self.agent:
                layer = member.learner.model[0 if self.place == "activations" else -1]
                layer.register_forward_hook(spoil)

        patch.setattr(GroupMember, "__post_init__", begin_faulty)


def train(strategy, optimizer, names="abc", **given):
    devices = tuple(Device(name, 0.02, 0.004, 10**6) for name in names)
    links = tuple(Link(x, y, 1e-5, 1e9) for i, x in enumerate(names) for y in names[i + 1 :])
    task = Supervised("t", network, points(NUM_TRAIN, 1), points(1_000, 2), metrics={})
    with torch.random.fork_rng(devices=[]):
        made = job(strategy, NUM_EPOCHS, batch=BATCH, agents={"use_all": True}, **given)
        setup = LearnerSetup(task, OPTIMIZERS[optimizer])
        simulation = Simulation(made, setup, World(devices, links, BATCH, NUM_TRAIN))
        events = simulation.run(600.0).events
    return simulation.coordinator.run, events


def last_loss(events):
    return [each for each in events if each["kind"] == "scores"][-1]["metrics"]["test_loss"]


def blamed(events):
    return {each["member"] for each in events if each["kind"] in ("offence", "trust")}


@cache
def healthy_loss(strategy, optimizer, names):
    _, events = train(strategy, optimizer, names)
    assert not blamed(events)
    return last_loss(events)


def check(monkeypatch, fault, strategy, optimizer, names="abc"):
    groups = names, names.replace(fault.agent, "")
    expected = max(healthy_loss(strategy, optimizer, each) for each in groups)
    fault.install(monkeypatch)
    run, events = train(strategy, optimizer, names)
    assert run.failure == ""
    assert blamed(events) <= {fault.agent}
    assert last_loss(events) < 1.25 * expected  # Another order of the samples changes it by 15 %.
    counts = audit([{"kind": "run", "num_train": NUM_TRAIN}, *events])
    assert (counts.is_exact, len(counts.epochs)) == (True, NUM_EPOCHS)
    return events


def mark_if_merged(seed):
    reason = "The fault stays below the limit for outliers, and still harms the model."
    is_merged = seed in (3, 32, 49)
    return pytest.param(seed, marks=pytest.mark.xfail(is_merged, reason=reason, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("names", ["ab", "abc"])
def test_an_exploding_agent_is_named_and_does_no_harm(monkeypatch, strategy, names):
    events = check(monkeypatch, Fault("b", "gradient", 1e6, 100), strategy, "sgd", names)
    assert blamed(events) == {"b"}


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce", TIMED])
def test_exploding_batch_statistics_are_not_merged(monkeypatch, strategy):
    check(monkeypatch, Fault("b", "activations", 1e6, 150, 20), strategy, "sgd")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [mark_if_merged(seed) for seed in range(50)])
def test_a_seeded_fault_does_no_harm(monkeypatch, seed):
    rng = random.Random(seed)
    fault = Fault(
        agent=rng.choice("abc"),
        place=rng.choice(["outputs", "activations", "gradient"]),
        factor=rng.choice([1, 1, 1, -1]) * 10 ** rng.choice([0.5, 1, 1.5, 2, 3, 6, 12]),
        first_step=rng.randrange(1, 180),
        num_steps=rng.choice([1, 10, 10**9]),
    )
    check(monkeypatch, fault, rng.choice(STRATEGIES), rng.choice(["sgd", "adam"]))


@pytest.mark.slow
def test_an_exact_group_that_diverges_goes_back_and_keeps_its_checkpoints(monkeypatch):
    Fault("b", "gradient", 1e6, 100, 1).install(monkeypatch)
    run, _ = train("all-reduce", "sgd", exact=True, checkpoint_every_s=1)
    assert run.is_model_lost
    assert "Training has diverged near step 1" in run.failure
    assert 50 < run.results.last_saved_round < 110


@pytest.mark.slow
def test_a_run_that_ends_diverged_fails():
    run, _ = train("all-reduce", "too fast", "a")
    assert "Lower the learning rate" in run.failure
    assert not run.is_model_lost
