"""A broken task is left out, and the others train as if it were absent."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

from coterie.config.job import Job
from coterie.config.task_specs import MultiSpec
from coterie.errors import JobError, NonFiniteError
from coterie.tasks import MISSING, GradientConflictRule, MultiTask, Supervised, Table, validate_task
from coterie.tasks.building.kinds import check_stop_conditions
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.world import Device, Link, World
from tests.support.simulate import simulate

NUM = 12
INPUTS = torch.randn(NUM, 4, generator=torch.Generator().manual_seed(1))
CLASSES = torch.arange(NUM) % 3
SOUND = TensorDataset(INPUTS, CLASSES)
NAN = TensorDataset(INPUTS * math.nan, CLASSES)
HUGE = TensorDataset(INPUTS * 3e38, CLASSES)  # finite, but not once a layer has summed it up


def trunk() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 5))


def plain() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 5), nn.ReLU(), nn.Linear(5, 5))


def part(name: str, train: Any = SOUND, width: int = 5) -> Supervised:
    return Supervised(name, lambda: nn.Linear(width, 3), train, SOUND)


def sgd(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.1)


def stepped(task: MultiTask, *batches: list[int]) -> ModelLearner:
    learner = ModelLearner(LearnerSetup(task, sgd))
    for batch in batches:
        learner.step(batch)
    return learner


@pytest.mark.slow
@pytest.mark.parametrize(
    "balance", ["equal", "uncertainty", "famo", GradientConflictRule("upgrad")]
)
@pytest.mark.parametrize(("make", "data"), [(trunk, NAN), (plain, NAN), (plain, HUGE)])
def test_a_step_is_made_without_a_task_whose_loss_is_not_finite(
    make: Callable[[], nn.Module], data: TensorDataset, balance: Any
) -> None:
    both = [0, 1, 2, NUM, NUM + 1]
    learner = stepped(MultiTask("t", make, [part("a"), part("b", data)], balance), both, both)
    found = learner.weights()
    assert all(bool(value.isfinite().all()) for value in found.values())
    before = stepped(MultiTask("t", make, [part("a"), part("b", data)], balance)).weights()
    assert torch.equal(found["heads.b.weight"], before["heads.b.weight"])
    assert not torch.equal(found["trunk.0.weight"], before["trunk.0.weight"])
    (messages,) = learner.task.remarks(learner.model)  # type: ignore[attr-defined]
    assert messages.startswith("The loss of b was not finite in a step")


def test_gradients_equal_those_of_a_batch_without_the_broken_task() -> None:
    task = MultiTask("t", plain, [part("a"), part("b", NAN)])
    model = task.build()
    task.loss(model, task.fetch([0, 1, NUM])).backward()
    found = [p.grad.clone() for p in model.parameters() if p.grad is not None]
    model.zero_grad()
    (2 / 3 * task.loss(model, task.fetch([0, 1]))).backward()  # a part of its batch, as before
    for one, parameter in zip(found, model.parameters(), strict=True):
        torch.testing.assert_close(one, parameter.grad)


def test_a_batch_of_the_broken_task_alone_changes_nothing() -> None:
    learner = stepped(MultiTask("t", plain, [part("a"), part("b", NAN)]))
    before_N = learner.vector()
    learner.step([NUM, NUM + 1])
    assert torch.equal(learner.vector(), before_N)


def test_training_ends_if_all_tasks_are_broken() -> None:
    with pytest.raises(NonFiniteError, match="The losses of a, b are not finite"):
        stepped(MultiTask("t", plain, [part("a", NAN), part("b", NAN)]), [0, NUM])
    learner = stepped(MultiTask("t", plain, [part("a"), part("b")]))
    learner.load_vector(learner.vector() * math.nan)
    with pytest.raises(
        NonFiniteError, match=r"The losses of a are not finite\. Lower the learning rate"
    ):  # the other has not even been seen
        learner.step([0, 1])


@pytest.mark.slow
def test_agents_continue_without_a_broken_task_and_report_it_once() -> None:
    task = MultiTask("t", plain, [part("a"), part("b", NAN), part("c", width=7)])
    links = tuple(Link(x, y, 1e-5, 1e9) for x, y in ("xy", "xz", "yz"))
    devices = tuple(Device(name, 0.01, 0.01, 10**6) for name in "xyz")
    ref = {"call": "m:x"}
    job = Job.model_validate(
        {
            "name": "s",
            "task": {"model": ref, "train": ref, "test": ref},
            "optimizer": ref,
            "batch": 6,
            "until": {"epochs": 4},
            "strategy": "all-reduce",
        }
    )
    with torch.random.fork_rng(devices=[]):
        found = simulate(
            job, LearnerSetup(validate_task(task), sgd), World(devices, links, 6, 2 * NUM)
        )
    messages = [event["text"] for event in found.events if event["kind"] == "warning"]
    assert [text[:16] for text in messages] == ["c is left out: T", "The loss of b wa"]
    vectors = [worker.learner.vector() for worker in found.workers.values()]
    assert all(torch.equal(vectors[0], other) for other in vectors)
    assert bool(vectors[0].isfinite().all())


# At the door


def test_an_invalid_task_is_left_out_with_its_settings() -> None:
    tasks = [part("a"), part("b", width=7), part("c", TensorDataset(INPUTS[:, :2], CLASSES))]
    owners = {"a": ["x"], "b": ["y"], "c": ["x"]}
    task = MultiTask("t", plain, tasks, {"a": 1, "b": 2}, owners, {"c": 3})
    found = validate_task(task)
    assert list(found.tasks) == ["a"]
    assert found.place == {"a": ["x"]}
    assert found.num_train == NUM
    assert "mat1 and mat2 shapes" in found.left_out["b"]
    assert "mat1 and mat2 shapes" in found.left_out["c"]
    assert validate_task(found) is found
    found.loss(found.build(), found.fetch([0, 1])).backward()


def test_a_task_without_an_answer_in_a_table_is_left_out() -> None:
    table = Table(INPUTS, {"a": CLASSES, "b": torch.full((NUM,), MISSING)})
    found = MultiTask("t", plain, [Supervised(n, nn.Linear(5, 3), table, table) for n in "ab"])
    assert list(found.tasks) == ["a"]
    assert found.left_out == {"b": "The `train` table has no targets for this task."}


def test_the_error_names_each_task_if_none_remains() -> None:
    task = MultiTask("t", plain, [part("a", width=6), part("b", width=7)])
    with pytest.raises(JobError, match=r"t: None of the tasks can be trained\. a: .* b: "):
        validate_task(task)


def test_until_may_not_name_a_task_that_is_left_out() -> None:
    task = validate_task(MultiTask("t", plain, [part("a"), part("b", width=7)]))
    own = {"model": "m:head", "metrics": {"accuracy": "m:accuracy"}}
    spec = MultiSpec.model_validate(
        {"trunk": "m:t", "train": "m:d", "test": "m:d", "tasks": {"a": own, "b": own}}
    )
    check_stop_conditions({"b/accuracy": 0.9, "epochs": 3}, spec, task)
    check_stop_conditions({"accuracy": 0.9}, spec, task)
    with pytest.raises(JobError, match=r"\(b/accuracy\)\. .* b is left out: The loss"):
        check_stop_conditions({"b/accuracy": 0.9}, spec, task)


def accuracy(predictions: Tensor, targets: Tensor) -> float:
    raise ValueError("a class is missing")


def test_a_metric_that_raises_is_named_with_its_task() -> None:
    odd = Supervised("b", nn.Linear(5, 3), SOUND, SOUND, F.cross_entropy, metrics={"f1": accuracy})
    task = MultiTask("t", plain, [part("a"), odd])
    with pytest.raises(JobError, match="b: The metric f1 failed on the test set: ValueError"):
        task.score(task.build())


def normalised_head() -> nn.Module:
    return nn.Sequential(nn.BatchNorm1d(5), nn.Linear(5, 3))


@pytest.mark.parametrize("balance", ["equal", "dwa", GradientConflictRule("upgrad")])
def test_a_task_with_one_sample_in_a_batch_is_normalised_by_its_moving_averages(
    balance: Any,
) -> None:
    tasks = [Supervised(name, normalised_head, SOUND, SOUND) for name in ("a", "b")]
    task = MultiTask("two", trunk, tasks, balance)
    learner = stepped(task, [0, 1, 2, NUM, NUM + 1])
    norm = learner.model.heads["b"][0]
    before = norm.running_mean.clone()
    learner.step([0, 1, 2, NUM])
    assert torch.equal(norm.running_mean, before)
    assert all(module.training for module in learner.model.modules())
    learner.step([0, 1, 2, NUM, NUM + 1])
    assert not torch.equal(norm.running_mean, before)
