"""A small task on three unequal machines, for simulated runs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.config.job import CallableRef, Job, TaskSpec
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation, SimulationResult
from coterie.rounds.agents.group import step
from coterie.rounds.agents.group.async_params import AsyncParams
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.round_state import RoundWork
from coterie.runs.log.audit import Audit, audit
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.world import Device, Link, World

NUM_TRAIN, BATCH = 60, 8
INPUTS = torch.randn(NUM_TRAIN, 4, generator=torch.Generator().manual_seed(1))
TARGETS = (INPUTS @ torch.randn(4, 3, generator=torch.Generator().manual_seed(2))).argmax(1)
PACE = {"a": 0.008, "b": 0.012, "c": 0.02, "d": 0.015}
LIMIT_S = 60.0  # of virtual time: a run that hangs is a failed assertion


def accuracy(predictions: Tensor, targets: Tensor) -> float:
    return (predictions.argmax(1) == targets).double().mean().item()


def adam(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.Adam(parameters, lr=0.02)


def world(names: str = "abc", latency_s: float = 1e-5) -> World:
    devices = tuple(Device(name, 0.01, PACE[name], 10**6) for name in names)
    links = tuple(
        Link(x, y, latency_s, 1e9) for i, x in enumerate(names) for y in list(names)[i + 1 :]
    )
    return World(devices, links, BATCH, NUM_TRAIN)


def setup(inputs: Tensor = INPUTS) -> LearnerSetup:
    pairs = TensorDataset(inputs, TARGETS)
    task = Supervised("t", lambda: nn.Linear(4, 3), pairs, pairs, metrics={"accuracy": accuracy})
    return LearnerSetup(task, adam)


def job(strategy: str, num_epochs: float = 4.0, **given: Any) -> Job:
    parts = {part: CallableRef(call=f"m:{part}") for part in ("model", "train", "test")}
    fields: dict[str, Any] = {
        "name": "s",
        "task": TaskSpec(**parts, metrics={"accuracy": CallableRef(call="m:accuracy")}),
        "optimizer": CallableRef(call="torch.optim:Adam"),
        "batch": BATCH,
        "until": {"epochs": num_epochs},
        "strategy": strategy,
        **given,
    }
    return Job(**fields)


TINY = 24  # samples, three batches an epoch


class Idle:
    """Stands in for the learner whose steps agents time: simulated steps need no computation."""

    model, collector = nn.Identity(), None
    needs_closure = True  # so nothing asks for its optimizer

    def step(self, _: Any) -> float:
        return 0.0

    def release_gradients(self) -> None: ...

    backward, reset_optimizer = step, release_gradients


@pytest.fixture(scope="module", autouse=True)  # it must not outlive this folder
def quick() -> Iterator[None]:
    """Keep measurements short: their simulated time does not depend on the real one."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ModelLearner, "scratch_copy", lambda _: Idle())
        yield


class Witness:
    """Records which samples members computed and committed, independently of the event log."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.learned: dict[tuple[str, int], tuple[int, Any]] = {}
        self.cohorts: dict[int, tuple[str, ...]] = {}  # of the last time a round was committed
        self.applied: list[int] = []  # rounds whose pushes are in the newest server's parameters
        compute, finish, apply = step.compute, step.finish_round, AsyncParams._apply_push

        def learning(member: GroupMember, work: RoundWork) -> Any:
            spans = work.shares.leases[member.name].spans
            self.learned[member.name, work.round] = work.data_epoch, spans
            return (yield from compute(member, work))

        def finishing(member: GroupMember, work: RoundWork, *given: Any, **named: Any) -> Any:
            self.cohorts[work.round] = member.cohort
            return (yield from finish(member, work, *given, **named))

        def applying(params: AsyncParams, row_N: Tensor, number: int, *given: Any) -> None:
            self.applied = [*self.applied[: params.version], number]
            apply(params, row_N, number, *given)

        patch.setattr(step, "compute", learning)
        patch.setattr(
            "coterie.rounds.agents.group.worker.compute", learning
        )  # of asynchronous rounds
        patch.setattr(step, "finish_round", finishing)
        patch.setattr(AsyncParams, "_apply_push", applying)

    def events(self) -> list[dict[str, Any]]:
        """The committed rounds in the form of the event log."""
        events = []
        pushed = [(n, tuple(m for m, k in self.learned if k == n)) for n in self.applied]
        for number, cohort in pushed or self.cohorts.items():
            leases = {m: self.learned[m, number] for m in cohort if (m, number) in self.learned}
            for data_epoch in {epoch for epoch, _ in leases.values()}:
                spans = {m: spans for m, (epoch, spans) in leases.items() if epoch == data_epoch}
                events.append({"kind": "committed", "data_epoch": data_epoch, "leases": spans})
        return events


@pytest.fixture(scope="session")
def witness() -> Callable[[], Any]:
    """`with witness() as seen`: the members' own record of committed samples."""

    @contextmanager
    def watching() -> Iterator[Witness]:
        with pytest.MonkeyPatch.context() as patch:
            yield Witness(patch)

    return watching


class Played:
    """A finished simulation, with checks."""

    def __init__(
        self, simulation: Simulation, made: LearnerSetup, num_train: int = NUM_TRAIN
    ) -> None:
        self.setup, self.num_train = made, num_train
        with torch.random.fork_rng(devices=[]):
            self.outcome: SimulationResult = simulation.run(LIMIT_S)
        self.run = simulation.coordinator.run

    def of(self, kind: str) -> list[dict[str, Any]]:
        """The events of a kind."""
        return [event for event in self.outcome.events if event["kind"] == kind]

    @property
    def audit(self) -> Audit:
        """The audit of the event log."""
        return audit([{"kind": "run", "num_train": self.num_train}, *self.outcome.events])

    def audit_of(self, seen: Witness) -> Audit:
        """The audit of the members' own record."""
        begun = {"kind": "run", "num_train": self.num_train}
        return audit([begun, *seen.events(), *self.of("epoch")])

    @property
    def agreed(self) -> list[Tensor]:
        """The global parameters of each member of the last group, except those that died at the
        end.
        """
        workers = self.outcome.workers
        return [
            workers[n].global_params() for n in self.run.membership.group.members if n in workers
        ]


def finished_epochs(found: Audit) -> tuple[int, ...]:
    """The epochs of an audit, in which no sample may be lost or repeated."""
    assert found.is_exact
    return found.epochs


def play(
    strategy: str,
    faults: Sequence[Fault] = (),
    num_epochs: float = 4.0,
    names: str = "abc",
    engine: Callable[..., Simulation] = Simulation,
    inputs: Tensor = INPUTS,
    **given: Any,
) -> Played:
    """Simulate a run of a strategy."""
    with torch.random.fork_rng(devices=[]):
        made = job(strategy, num_epochs, **given)
        given_setup = setup(inputs)
        return Played(engine(made, given_setup, world(names), faults), given_setup)


def tiny(strategy: str, faults: Sequence[Fault], num_epochs: float) -> Played:
    """A run of a few rounds, for tests with many schedules of faults."""
    pairs = TensorDataset(INPUTS[:TINY], TARGETS[:TINY])
    task = Supervised("t", lambda: nn.Linear(4, 3), pairs, pairs, metrics={"accuracy": accuracy})
    made = LearnerSetup(task, lambda parameters: torch.optim.SGD(parameters, lr=0.05, momentum=0.9))
    where = replace(world(), num_train=TINY)
    with torch.random.fork_rng(devices=[]):
        return Played(Simulation(job(strategy, num_epochs), made, where, faults), made, TINY)


@pytest.fixture(scope="session")
def schedule() -> Callable[..., Played]:
    """`schedule(strategy, faults, num_epochs)`: like `played`, but as short as possible."""
    return tiny


@pytest.fixture(scope="session")
def played() -> Callable[..., Played]:
    """`played(strategy, faults, num_epochs, names, engine, inputs)`."""
    return play


@pytest.fixture(scope="module", autouse=True)
def _probes_of_full_length():
    """Faults have fixed times, by which training has to be under way, and not yet over."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coterie.rounds.agents.profiling.speed.STEADY_FRACTION", 1.0)
        yield
