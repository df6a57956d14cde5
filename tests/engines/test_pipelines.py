"""A pipeline equals one machine, is chosen where it is faster, and survives a death."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.config.job import CallableRef, Job, TaskSpec
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation, SimulationResult
from coterie.planner import decide
from coterie.rounds.agents.profiling import layer_costs as layers
from coterie.runs.log.audit import audit
from coterie.sync import recipes
from coterie.sync.groups import Pipeline
from coterie.sync.parser import parse
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.world import Device, Link, World

pytestmark = pytest.mark.slow

NUM_TRAIN, BATCH, WIDTH = 3_200, 32, 64
INPUTS = torch.randn(NUM_TRAIN, 4, generator=torch.Generator().manual_seed(1))
TARGETS = (INPUTS @ torch.randn(4, 3, generator=torch.Generator().manual_seed(2))).argmax(1)
SLOW, FAST = 5e3, 1e9  # bytes a second: 35 kB of parameters take long, or no time


def deep() -> nn.Module:
    middle = [layer for _ in range(2) for layer in (nn.Linear(WIDTH, WIDTH), nn.Tanh())]
    return nn.Sequential(nn.Linear(4, WIDTH), nn.Tanh(), *middle, nn.Linear(WIDTH, 3))


def played(
    strategy: str,
    bytes_per_s: float,
    names: str = "ab",
    faults: Sequence[Fault] = (),
    slowdown: float = 1.0,
    **until: float,
) -> SimulationResult:
    """About one epoch in virtual time, on devices that need 0.4 s for a sample."""
    parts = {part: CallableRef(call=f"m:{part}") for part in ("model", "train", "test")}
    fields: dict[str, Any] = {
        "name": "s",
        "task": TaskSpec(**parts),
        "optimizer": CallableRef(call="torch.optim:SGD"),
        "batch": BATCH,
        "until": until or {"epochs": 1.0},
        "strategy": strategy,
    }
    devices = tuple(Device(name, 0.001, 0.4 * slowdown**at, 10**6) for at, name in enumerate(names))
    links = tuple(
        Link(a, b, 1e-5, bytes_per_s) for i, a in enumerate(names) for b in names[i + 1 :]
    )
    pairs = TensorDataset(INPUTS, TARGETS)
    setup = LearnerSetup(
        Supervised("t", deep, pairs, pairs), lambda ps: torch.optim.SGD(ps, lr=0.1)
    )
    with torch.random.fork_rng(devices=[]):
        world = World(devices, links, BATCH, NUM_TRAIN)
        return Simulation(Job(**fields), setup, world, faults).run(limit_s=20_000)


def vectors(outcome: SimulationResult) -> list[Tensor]:
    return [worker.learner.vector() for worker in outcome.workers.values()]


def decided(outcome: SimulationResult) -> list[str]:
    return [e["chosen"]["strategy"] for e in outcome.events if e["kind"] == "decision"]


def is_each_sample_learned_once(outcome: SimulationResult) -> bool:
    found = audit([{"kind": "run", "num_train": NUM_TRAIN}, *outcome.events])
    return found.is_exact


@pytest.fixture(autouse=True)
def _small_models_are_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ModelLearner, "scratch_copy", lambda mine: ModelLearner(mine.setup))
    monkeypatch.setattr(layers, "MIN_MODEL_BYTES", 0)


@pytest.mark.parametrize("worker_group", ["crew=('b', 'a')", "micro_batches=8"])
def test_a_pipeline_equals_gradients_averaged_over_the_whole_batch(worker_group: str) -> None:
    cut = f"chain(Every(1), Pipeline(('4',), {worker_group}), Reduce(), Outer(1.0))"
    mine, others = vectors(played(cut, FAST, steps=16.0))
    assert torch.equal(mine, others)
    torch.testing.assert_close(
        mine, vectors(played("all-reduce", FAST, steps=16.0))[0], atol=1e-5, rtol=1e-4
    )


def test_a_pipeline_with_unequal_shares_takes_the_steps_of_one_machine(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen: dict[ModelLearner, list[Any]] = {}
    fetch = ModelLearner.fetch
    last = {}

    def note_batch(learner: ModelLearner, indices: Any) -> Any:
        last[learner] = list(indices)
        return fetch(learner, indices)

    def note_step(learner: ModelLearner, stage: Any) -> None:
        seen.setdefault(learner, []).append(last[learner])
        learner.apply_gradient()  # A simulated agent also stands in for the other stages.

    monkeypatch.setattr(ModelLearner, "fetch", note_batch)
    monkeypatch.setattr(ModelLearner, "step_stage", note_step)
    cut = "chain(Every(8), Pipeline(('4',), micro_batches=16), Reduce(), Outer(1.0))"
    trained, _ = vectors(played(cut, FAST, slowdown=12, steps=16.0))
    (learner, batches), (_, others) = seen.items()
    assert batches == others
    assert [*map(len, batches)] == [BATCH] * 16
    alone = ModelLearner(learner.setup)
    for batch in batches:
        alone.apply_gradient(alone.gradient(batch)[1])
    torch.testing.assert_close(trained, alone.vector(), atol=1e-5, rtol=1e-4)


def test_over_slow_links_a_pipeline_is_chosen_and_over_fast_ones_it_is_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        decide, "candidate_strategies", lambda _: (recipes.all_reduce(),)
    )  # no walks, which send even less than a pipeline of layers as narrow as these
    slow, fast = played("auto", SLOW), played("auto", FAST)
    assert isinstance(parse(decided(slow)[0]).worker_grouping, Pipeline)
    assert parse(decided(fast)[0]).worker_grouping is None
    for outcome in (slow, fast):
        assert outcome.summary["epochs"] == 1
        assert is_each_sample_learned_once(outcome)


@pytest.mark.parametrize("names", ["ab", "abc"])
def test_a_death_in_a_worker_group_loses_no_sample(
    names: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        decide, "candidate_strategies", lambda _: (recipes.all_reduce(),)
    )  # no walks
    dead = Fault("a", 200.0)  # probing is over by then, its first walk is not
    outcome = played("auto", SLOW, names, [dead])
    assert isinstance(parse(decided(outcome)[0]).worker_grouping, Pipeline)
    assert [e for e in outcome.events if e["kind"] == "error"] == []
    assert outcome.summary["epochs"] == 1
    assert outcome.summary["kills_survived"] == 1
    assert is_each_sample_learned_once(outcome)


def test_stages_are_cut_again_when_one_becomes_slower(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        decide, "candidate_strategies", lambda _: (recipes.all_reduce(),)
    )  # no walks
    slower = Fault("a", 4_000.0, kind="slow", factor=3.0)
    outcome = played("auto", SLOW, faults=[slower], epochs=12.0)
    cuts = [
        cut
        for logged in decided(outcome)
        if isinstance(cut := parse(logged).worker_grouping, Pipeline)
    ]
    held = [{name: len(part) for name, part in _held(cut).items()} for cut in cuts]
    assert held[0] == {"a": 2, "b": 2}
    assert held[-1] == {"a": 1, "b": 3}
    assert is_each_sample_learned_once(outcome)


def _held(cut: Pipeline) -> dict[str, list[str]]:
    """The layers of each member of a worker group."""
    layers = ["0", "2", "4", "6"]
    starts = [0, *map(layers.index, cut.cuts), len(layers)]
    return {name: layers[starts[at] : starts[at + 1]] for at, name in enumerate(cut.crew)}
