"""Three unequal agents collect the steps of an environment, each step once."""

from __future__ import annotations

import functools
from typing import Any

import pytest
import torch

import coterie
from coterie.config.job import Job
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import SimulationResult
from coterie.runs.log.audit import audit
from coterie.training.learner import LearnerSetup
from coterie.world import Device, Link, World
from tests.support.refusals import refusal
from tests.support.simulate import simulate

EPOCH, BATCH = 256, 64
PACE_S = {"a": 1e-4, "b": 2e-4, "c": 4e-4}  # of a step


def run(task: Any, faults: tuple[Fault, ...] = (), **keys: Any) -> SimulationResult:
    job = Job(
        name="s",
        task={"kind": "reinforcement", "environment": "CartPole-v1"},
        batch=BATCH,
        until={"epochs": 6.0},
        **keys,
        agents={"local": 0, "remote": 3, "use_all": True},
    )
    devices = tuple(Device(name, 1e-3, pace_s, 10**6) for name, pace_s in PACE_S.items())
    links = tuple(Link(x, y, 1e-5, 1e9) for x, y in ("ab", "ac", "bc"))
    optimizer = functools.partial(torch.optim.Adam, lr=1e-3)
    world = World(devices, links, BATCH, EPOCH, use_all=True)
    return simulate(job, LearnerSetup(task, optimizer), world, faults)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [coterie.PPO, coterie.DQN])
def test_steps_count_once_although_an_agent_is_killed(kind: Any) -> None:
    given = {"learning_starts": 32, "replay_batch": 8} if kind is coterie.DQN else {"n_epochs": 2}
    task = kind("CartPole-v1", steps_per_epoch=EPOCH, test_episodes=2, width=8, **given)
    outcome = run(task, (Fault("b", 1.0, recover_after_s=0.02),))
    ledgers = audit([{"kind": "run", "num_train": EPOCH}, *outcome.events])
    assert ledgers.is_exact
    assert ledgers.epochs == tuple(range(6))
    lost = [event["member"] for event in outcome.events if event.get("state") == "lost"]
    assert lost == ["b"]


def test_gradients_alone_cannot_be_shared() -> None:
    task = coterie.PPO("CartPole-v1", steps_per_epoch=EPOCH, test_episodes=2, width=8)
    [text] = [e["text"] for e in run(task, strategy="all-reduce").events if e["kind"] == "error"]
    assert refusal("closure/strategy") in text


def test_a_deterministic_run_does_not_depend_on_speeds() -> None:
    sizes = {
        "num_environments": 32,
        "n_epochs": 1,
        "minibatches": 1,
        "test_episodes": 1,
        "width": 8,
    }
    task = coterie.PPO("CartPole-v1", steps_per_epoch=BATCH, **sizes)
    first, second = (
        run(task, faults, strategy="local-sgd(1)", deterministic=True).workers["a"].learner.vector()
        for faults in ((), (Fault("a", 0.0, kind="slow", factor=9.0),))
    )
    assert torch.equal(first, second)
