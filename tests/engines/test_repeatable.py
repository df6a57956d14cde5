"""With `deterministic: true` a run is the same on faster and slower machines, bit for bit."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.config.job import CallableRef, Job, TaskSpec
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.agents.runtime import effects as effects
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.world import Device, Link, World

NUM_TRAIN, BATCH = 60, 8
INPUTS = torch.randn(NUM_TRAIN, 4, generator=torch.Generator().manual_seed(1))
TARGETS = (INPUTS @ torch.randn(4, 3, generator=torch.Generator().manual_seed(2))).argmax(1)
STRATEGIES = [
    "all-reduce-int8",
    "diloco-int8(2)",
    "gossip(2, 'ring')",
]
UNDER_WAY_S = 2.3  # a round is in progress by then
QUICK, SLOW = (0.008, 0.012, 0.02), (0.5, 0.031, 0.002)  # seconds a sample


def model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.3), nn.ReLU(), nn.Linear(8, 3))


def setup(seed: int) -> LearnerSetup:
    pairs = TensorDataset(INPUTS, TARGETS)
    task = Supervised("t", model, pairs, pairs)
    return LearnerSetup(task, lambda parameters: torch.optim.Adam(parameters, lr=0.02), seed=seed)


def job(**given: Any) -> Job:
    parts = {part: CallableRef(call=f"m:{part}") for part in ("model", "train", "test")}
    fields: dict[str, Any] = {
        "name": "s",
        "task": TaskSpec(**parts),
        "optimizer": CallableRef(call="torch.optim:Adam"),
        "batch": BATCH,
        "until": {"epochs": 4.0},
        "deterministic": True,
        **given,
    }
    return Job(**fields)


def world(pace_s: tuple[float, ...]) -> World:
    names = [f"agent-{i}" for i in range(len(pace_s))]
    devices = [Device(n, 0.01, s, 10**6) for n, s in zip(names, pace_s, strict=True)]
    links = [Link(a, b, 1e-5, 1e9) for i, a in enumerate(names) for b in names[i + 1 :]]
    return World(tuple(devices), tuple(links), BATCH, NUM_TRAIN)


class KillAtRound(Simulation):
    """Kills a member as it starts to compute its part of a round."""

    number, victim, back_after_s = 5, "agent-1", None

    def _perform_effect(self, name: str, agent: Any, coroutine: Any, effect: Any) -> Any:
        begins = (
            isinstance(effect, effects.Compute | effects.StreamGradient)
            and agent.worker is not None
        )
        if name == self.victim and begins and agent.worker.committed_round + 1 == self.number:
            self.victim = ""
            self._schedule(0.0, lambda: self._kill(Fault(name, 0.0, self.back_after_s)))
        return super()._perform_effect(name, agent, coroutine, effect)


def ends_at(made: Job, pace_s: tuple[float, ...], engine: Callable[..., Any] = Simulation) -> Any:
    """The final parameters of each member."""
    with torch.random.fork_rng(devices=[]):
        outcome = engine(made, setup(made.seed), world(pace_s)).run(limit_s=600)
    assert outcome.summary["epochs"] == 4
    return {name: worker.learner.vector() for name, worker in outcome.workers.items()}


@cache
def undisturbed(strategy: str) -> Any:
    """Return the final parameters of a strategy on the quick machines, which tests share."""
    return ends_at(job(strategy=strategy), QUICK)


def equal(first: dict[str, torch.Tensor], second: dict[str, torch.Tensor]) -> bool:
    assert first.keys() == second.keys()
    return all(torch.equal(value, second[name]) for name, value in first.items())


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_machines_of_other_speeds_end_with_the_same_bits(strategy: str) -> None:
    made = job(strategy=strategy)
    assert equal(undisturbed(strategy), ends_at(made, SLOW))


def test_without_it_the_results_differ() -> None:
    made = job(strategy="local-sgd(2)", deterministic=False)
    assert not equal(ends_at(made, QUICK), ends_at(made, SLOW))


@pytest.mark.slow
def test_shares_follow_the_given_speeds() -> None:
    agents = {"speeds": [4, 2, 1]}
    made = job(strategy="local-sgd(2)", agents=agents)
    quick = ends_at(made, QUICK)
    assert equal(quick, ends_at(made, SLOW))
    assert not equal(quick, undisturbed("local-sgd(2)"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "number"), [("all-reduce", 2), ("all-reduce-int8", 11), ("diloco-int8(2)", 5)]
)
def test_a_death_in_the_same_round_leads_to_the_same_result(strategy: str, number: int) -> None:
    engine = type("At", (KillAtRound,), {"number": number})
    made = job(strategy=strategy)
    first = ends_at(made, QUICK, engine)
    assert first.keys() == {"agent-0", "agent-2"}
    assert equal(first, ends_at(made, SLOW, engine))
    assert not equal(first, {n: v for n, v in undisturbed(strategy).items() if n in first})


@pytest.mark.slow
def test_another_seed_is_another_run() -> None:
    assert not equal(undisturbed("all-reduce"), ends_at(job(strategy="all-reduce", seed=1), QUICK))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES[:2])
def test_a_member_that_computes_for_long_is_kept(strategy: str) -> None:
    """By 80 s in a user's metric or loss, say; only silence counts."""

    def engine(*given: Any) -> Simulation:
        return Simulation(*given, [Fault("agent-1", UNDER_WAY_S, 80.0, "stuck")])

    made = job(strategy=strategy)
    disturbed = ends_at(made, QUICK, engine)
    assert disturbed.keys() == {"agent-0", "agent-1", "agent-2"}
    assert equal(undisturbed(strategy), disturbed)
