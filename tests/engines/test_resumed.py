"""A resumed run equals an uninterrupted one.

Residuals, momenta, fragments and each member's random numbers are part of the checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import cycle
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.config.job import CallableRef, Job, TaskSpec
from coterie.engines.simulation.simulation import SimulationResult
from coterie.rounds.coordinator import lifecycle
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData, ResumeState
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.training.serialization import pack_state, unpack_state
from coterie.training.snapshot import MODEL_FILE
from coterie.world import Device, Link, World
from tests.support.simulate import simulate

NUM_TRAIN, BATCH = 64, 8  # an epoch is 8 steps
INPUTS = torch.randn(NUM_TRAIN, 4, generator=torch.Generator().manual_seed(1))
TARGETS = (INPUTS @ torch.randn(4, 3, generator=torch.Generator().manual_seed(2))).argmax(1)
PACE_S = {"a": 0.008, "b": 0.012, "c": 0.02, "d": 0.015}

EXACT = [
    "all-reduce",
    "all-reduce-int8",
    "power-sgd(1)",
    "chain(ErrorFeedback(TopK(0.3)), Reduce())",
    "local-sgd(4)",
    "diloco(4)",
    "diloco-int8(4)",
    "sparse-loco(4)",
    "fed-adam(4, 0.05)",
    "gossip(4, 'ring')",
    "noloco(4)",
    "chain(Every(4, fragments=2), ErrorFeedback(Int8()), Reduce(), Outer(0.7, 0.9))",
]
OVERLAPPING = [
    "streaming-diloco(4, 2, 1)",
    "chain(Every(4, overlap=1), ErrorFeedback(Int8()), Reduce(), Outer(0.7, 0.9))",
]


def wet() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.ReLU(), nn.Linear(8, 3))


def setup(model: Callable[[], nn.Module] = wet) -> LearnerSetup:
    pairs = TensorDataset(INPUTS, TARGETS)
    task = Supervised("t", model, pairs, pairs)
    return LearnerSetup(task, lambda parameters: torch.optim.Adam(parameters, lr=0.01))


def job(strategy: str, until: dict[str, float], **given: Any) -> Job:
    parts = {part: CallableRef(call=f"m:{part}") for part in ("model", "train", "test")}
    return Job(
        name="s",
        task=TaskSpec(**parts),
        optimizer=CallableRef(call="torch.optim:Adam"),
        batch=BATCH,
        until=until,
        strategy=strategy,
        **given,
    )


def world(names: str = "abc") -> World:
    devices = tuple(Device(name, 0.01, PACE_S[name], 10**6) for name in names)
    links = tuple(Link(x, y, 1e-5, 1e9) for i, x in enumerate(names) for y in list(names)[i + 1 :])
    return World(devices, links, BATCH, NUM_TRAIN)


def played(made: Job, names: str = "abc", point: CheckpointData | None = None) -> SimulationResult:
    resume = ResumeState(point.files, point.meta) if point else None
    return simulate(made, setup(), world(names), resume=resume)


def ends(outcome: SimulationResult) -> dict[str, Tensor]:
    return {name: worker.learner.vector() for name, worker in outcome.workers.items()}


def assert_equal(first: SimulationResult, second: SimulationResult) -> None:
    mine, theirs = ends(first), ends(second)
    assert mine.keys() == theirs.keys()
    assert [name for name in mine if not torch.equal(mine[name], theirs[name])] == []


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "num_steps"), [*zip(EXACT, cycle([8.0, 12.0]))])
def test_a_resumed_run_equals_the_uninterrupted_one(strategy: str, num_steps: float) -> None:
    long, short = ({"epochs": 3.0}, {"steps": num_steps})
    undisturbed = played(job(strategy, long, deterministic=True))
    point = played(job(strategy, short, deterministic=True)).checkpoints[-1]
    assert point.meta["num_steps"] == num_steps
    assert_equal(undisturbed, played(job(strategy, long, deterministic=True), point=point))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["all-reduce-int8", *OVERLAPPING])
def test_every_checkpoint_leads_to_the_same_result(
    strategy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Scores would finish a background synchronisation: here they are computed only at the end."""
    monkeypatch.setattr(lifecycle, "is_evaluation_due", lambda run: False)
    until = {"epochs": 8.0}
    undisturbed = played(job(strategy, until, checkpoint_every_s=2.0))
    *_, point, _ = undisturbed.checkpoints  # the meetings after it land in their time
    then = played(job(strategy, until, checkpoint_every_s=1e6), point=point)
    assert 8 <= point.meta["num_steps"] < 64
    assert undisturbed.summary["shares"] == then.summary["shares"]
    assert_equal(undisturbed, then)


def test_the_random_state_is_part_of_a_checkpoint() -> None:
    made = job("local-sgd(4)", {"epochs": 3.0}, deterministic=True)
    point = played(job("local-sgd(4)", {"steps": 8.0}, deterministic=True)).checkpoints[-1]
    files = dict(point.files)
    for name in files.keys() - {MODEL_FILE}:
        state = unpack_state(files[name])
        del state["private"]["draws"]  # as in a checkpoint of an earlier version
        files[name] = pack_state(state)
    then = played(made, point=CheckpointData(point.step, files, point.meta))
    assert then.summary["epochs"] == 3
    undisturbed = ends(played(made))
    assert not all(torch.equal(value, undisturbed[name]) for name, value in ends(then).items())


def test_each_member_has_its_own_dropout() -> None:
    point = played(job("local-sgd(4)", {"steps": 4.0})).checkpoints[-1]
    states = [unpack_state(data) for name, data in point.files.items() if name != MODEL_FILE]
    draws = [state["private"]["draws"]["torch"][0] for state in states]
    assert not any(torch.equal(draws[0], other) for other in draws[1:])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "names"), [("all-reduce-int8", "a"), ("streaming-diloco(4, 2)", "abcd")]
)
def test_other_members_resume_and_reach_a_similar_loss(strategy: str, names: str) -> None:
    long, short = {"epochs": 8.0}, {"steps": 32.0}
    undisturbed, stopped = played(job(strategy, long)), played(job(strategy, short))
    then = played(job(strategy, long), names, stopped.checkpoints[-1])
    before = stopped.summary["metrics"]["test_loss"]
    whole, resumed = (run.summary["metrics"]["test_loss"] for run in (undisturbed, then))
    assert resumed < whole + 0.5 * (before - whole)
