"""Learning rates that follow losses or scores are the same on several agents as on one."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import TensorDataset

from coterie.config.job import CallableRef, Job, TaskSpec
from coterie.engines.simulation.simulation import SimulationResult
from coterie.leases import Lease
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.tasks.base import IndexedTask
from coterie.tasks.lightning import Lightning, configured, scheduled
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.sample_order import sample_order_of
from coterie.world import Device, Link, World
from tests.support.lightning_modules import LightningModule
from tests.support.simulate import simulate

NUM_TRAIN, BATCH, NUM_EPOCHS = 48, 12, 5
INPUTS = torch.randn(NUM_TRAIN, 4, generator=torch.Generator().manual_seed(1))
PAIRS = TensorDataset(INPUTS, INPUTS.argmax(dim=1))
PACE_S = {"a": 0.008, "b": 0.012, "c": 0.02}
PARTS = {part: CallableRef(call=f"m:{part}") for part in ("model", "train", "test")}


def sgd(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.5, momentum=0.9)


def plateau(optimizer: torch.optim.Optimizer) -> Any:
    return ReduceLROnPlateau(optimizer, patience=0, threshold=0.3, factor=0.5)


def by_loss() -> LearnerSetup:
    return LearnerSetup(Supervised("t", lambda: nn.Linear(4, 4), PAIRS, PAIRS), sgd, plateau)


class Net(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.inner, self.calls = nn.Linear(4, 4), []

    def training_step(self, batch: Any) -> Any:
        return nn.functional.cross_entropy(self.inner(batch[0]), batch[1])

    def validation_step(self, batch: Any) -> None:
        self.log("val_loss", self.training_step(batch))

    def configure_optimizers(self) -> Any:
        optimizer = sgd(list(self.parameters()))
        return {
            "optimizer": optimizer, "lr_scheduler": plateau(optimizer), "monitor": "val_loss",
        }  # fmt: skip

    def on_train_epoch_start(self) -> None:
        self.calls.append(("start", self.trainer.current_epoch, self.trainer.global_step))

    def on_train_epoch_end(self) -> None:
        self.calls.append(("end", self.trainer.current_epoch, self.trainer.global_step))

    def on_train_end(self) -> None:
        self.calls.append(("over",))


def by_scores() -> LearnerSetup:
    return LearnerSetup(Lightning("t", Net, PAIRS, PAIRS), configured, scheduled)


def on_agents(
    made: LearnerSetup, strategy: str, num_epochs: int = NUM_EPOCHS, **given: Any
) -> SimulationResult:
    job = Job(
        name="s",
        task=TaskSpec(**PARTS),
        optimizer=CallableRef(call="torch.optim:SGD"),
        batch=BATCH,
        until={"epochs": float(num_epochs)},
        strategy=strategy,
    )
    devices = tuple(Device(name, 0.01, pace_s, 10**6) for name, pace_s in PACE_S.items())
    links = tuple(Link(x, y, 1e-5, 1e9) for x, y in ("ab", "ac", "bc"))
    with torch.random.fork_rng(devices=[]):
        return simulate(job, made, World(devices, links, BATCH, NUM_TRAIN), **given)


def on_one(made: LearnerSetup) -> ModelLearner:
    learner = ModelLearner(made)
    order, whole = sample_order_of(made.task, seed=0), Lease(((0, NUM_TRAIN),), BATCH)
    for data_epoch in range(NUM_EPOCHS):
        batches = list(order.batches(data_epoch, whole))
        loss = sum(map(learner.step, batches)) / len(batches)
        learner.end_epoch(data_epoch + 1, loss, learner.score())
    return learner


def rate_of(learner: ModelLearner) -> float:
    rate: float = learner.optimizer.param_groups[0]["lr"]
    return rate


@pytest.mark.parametrize("make", [by_loss, by_scores])
def test_agents_learn_what_one_learns(make: Any) -> None:
    alone, together = on_one(make()), on_agents(make(), "all-reduce")
    assert rate_of(alone) < 0.5
    for worker in together.workers.values():
        assert rate_of(worker.learner) == rate_of(alone)
        torch.testing.assert_close(worker.learner.vector(), alone.vector())


@pytest.mark.parametrize("strategy", ["local-sgd(4)", "asynchronous(2)"])
def test_agents_with_local_steps_have_the_same_rate(strategy: str) -> None:
    result = on_agents(by_scores(), strategy)
    (rate,) = {rate_of(worker.learner) for worker in result.workers.values()}
    assert rate < 0.5


def test_every_epoch_begins_and_ends_on_every_agent() -> None:
    result, steps = on_agents(by_scores(), "all-reduce"), NUM_TRAIN // BATCH
    epochs = [
        call
        for data_epoch in range(NUM_EPOCHS)
        for call in (
            ("start", data_epoch, steps * data_epoch),
            ("end", data_epoch, steps * (data_epoch + 1)),
        )
    ]
    for worker in result.workers.values():
        assert worker.learner.model.calls == [*epochs, ("over",)]


class Unfreezing(Net):
    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(4, 4).requires_grad_(False)

    def training_step(self, batch: Any) -> Any:
        return super().training_step([self.first(batch[0]), batch[1]])

    def on_train_epoch_start(self) -> None:
        self.first.requires_grad_(self.trainer.current_epoch >= 2)


def test_what_a_hook_unfreezes_is_learned_by_all() -> None:
    def make() -> LearnerSetup:
        return LearnerSetup(Lightning("t", Unfreezing, PAIRS, PAIRS), configured, scheduled)

    alone, together = on_one(make()), on_agents(make(), "all-reduce")
    assert len(alone.layout.names) == 4
    for worker in together.workers.values():
        torch.testing.assert_close(worker.learner.vector(), alone.vector())


def test_a_resumed_run_has_the_rates_of_an_undisturbed_one() -> None:
    point = on_agents(by_scores(), "all-reduce", num_epochs=2).checkpoints[-1]
    resumed = on_agents(by_scores(), "all-reduce", resume=ResumeState(point.files, point.meta))
    undisturbed = on_agents(by_scores(), "all-reduce")
    for name, worker in undisturbed.workers.items():
        assert torch.equal(worker.learner.vector(), resumed.workers[name].learner.vector())


def test_a_learner_says_what_its_schedule_follows() -> None:
    tasks: dict[str, IndexedTask] = {"loss": by_loss().task, "scores": by_scores().task}
    assert tasks.keys() == {
        ModelLearner(make()).ready().schedule_follows for make in (by_loss, by_scores)
    }
