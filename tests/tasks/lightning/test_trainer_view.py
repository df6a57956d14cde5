"""What a module sees as its trainer."""

from __future__ import annotations

import copy
import math
from typing import Any

import pytest
import torch
from torch import nn

from coterie.errors import JobError
from coterie.tasks.hooks import Progress
from coterie.tasks.lightning.trainer_view import (
    FitState,
    Levels,
    LoggedValues,
    TrainerView,
    attach_trainer,
    named_values,
    state_of,
)
from tests.support.lightning_modules import Meter, Net

STEP, EPOCH, BOTH = Levels(True, False), Levels(False, True), Levels(True, True)


def trainer(**until: float) -> TrainerView:
    return TrainerView(FitState(Progress(batch=8, until=until), lambda: 20))


@pytest.mark.parametrize(
    ("until", "max_epochs", "max_steps", "total"),
    [
        ({"epochs": 4.0}, 4, -1, 12),
        ({"epochs": 4.0, "steps": 10.0}, 4, 10, 10),
        ({"steps": 10.0, "val_acc": 0.9}, -1, 10, 10),
        ({"minutes": 5.0}, -1, -1, math.inf),
    ],
)
def test_the_limits_are_those_of_the_job(
    until: dict[str, float], max_epochs: int, max_steps: int, total: float
) -> None:
    found = trainer(**until)
    assert (found.max_epochs, found.max_steps) == (max_epochs, max_steps)
    assert (found.num_training_batches, found.estimated_stepping_batches) == (3, total)


def test_what_there_is_not_is_refused() -> None:
    with pytest.raises(JobError, match=r"self\.trainer\.world_size is not available"):
        trainer().world_size  # noqa: B018
    with pytest.raises(JobError, match=r"self\.trainer\.should_stop is not available"):
        trainer().should_stop = True


def test_a_copy_of_a_module_has_a_trainer_of_its_own() -> None:
    model = Net()
    attach_trainer(model, FitState(Progress(num_steps=3)))
    state_of(model).optimizer = model.configure_optimizers()
    twin = copy.deepcopy(model)
    assert (twin.trainer.global_step, twin.trainer.optimizers) == (0, [])
    with state_of(twin).running("training_step"):
        twin.log("loss", 1.0)
    assert "loss" in twin.trainer.callback_metrics
    assert "loss" not in model.trainer.callback_metrics


@pytest.mark.parametrize(("algorithm", "clipped"), [("norm", 0.5), ("value", 1.0)])
def test_gradients_are_clipped_by_norm_or_value(algorithm: str, clipped: float) -> None:
    parameters = [nn.Parameter(torch.ones(1)) for _ in range(4)]
    for parameter in parameters:
        parameter.grad = torch.tensor([3.0])
    optimizer = torch.optim.SGD(parameters)
    trainer().precision_plugin.clip_gradients(optimizer, 1.0, algorithm)
    assert [p.grad.item() for p in parameters] == pytest.approx([clipped] * 4)


@pytest.mark.parametrize(
    ("hook", "options", "words"),
    [
        ("setup", {}, r"\.\.\.\) cannot be called in setup\. Move it to a step"),
        ("", {}, r"\.\.\.\) cannot be called in code outside a hook\. Move it"),
        (
            "training_step",
            {"on_step": False},
            r"\.\.\.\) has both on_step and on_epoch set to False",
        ),
    ],
)
def test_a_value_is_logged_where_it_counts(hook: str, options: Any, words: str) -> None:
    found = trainer()
    with found.fit_state.running(hook), pytest.raises(JobError, match=words):
        found.log("loss", 1.0, **options)


def logged(levels: Levels = EPOCH, reduction: Any = "mean") -> LoggedValues:
    values = LoggedValues()
    for value, batch_size in ((torch.tensor([1.0]), 30), (4, 10)):
        values.add("training_step", "x", value, levels, batch_size, reduction)
    return values


def plain(values: dict[str, torch.Tensor]) -> dict[str, float]:
    return {name: value.item() for name, value in values.items()}


@pytest.mark.parametrize(
    ("reduction", "found"),
    [("mean", 1.75), ("avg", 1.75), (torch.mean, 1.75), ("sum", 5), (max, 4), (torch.min, 1)],
)
def test_a_pass_is_reduced(reduction: Any, found: float) -> None:
    assert plain(logged(reduction=reduction).of_pass()) == {"x": found}


def test_a_value_counts_for_its_batch_its_pass_or_both() -> None:
    assert (plain(logged(STEP).of_batch()), logged(STEP).of_pass()) == ({"x": 4}, {})
    assert logged(EPOCH).of_batch() == {}
    assert plain(logged(BOTH).of_batch()) == {"x": 4, "x_step": 4}
    assert plain(logged(BOTH).of_pass()) == {"x": 1.75, "x_epoch": 1.75}


def test_metrics_compute_for_themselves_and_begin_at_zero_in_the_next_pass() -> None:
    values, metric = LoggedValues(), Meter()
    for value in (1.0, 4.0):
        metric(torch.tensor(value))
        values.add("training_step", "m", metric, BOTH, 10)
    assert plain(values.of_batch()) == {"m": 4, "m_step": 4}
    assert plain(values.of_pass()) == {"m": 2.5, "m_epoch": 2.5}
    values.reset()
    assert metric.values == []
    assert values.of_pass() == {}


def test_a_collection_of_metrics_gives_its_own_metrics_and_no_copies() -> None:
    class Collection(nn.ModuleDict):
        def items(self, keep_base: bool = False, copy_state: bool = True) -> Any:  # type: ignore[override]
            return [("m", copy_state)]

    assert dict(named_values(Collection())) == {"m": False}
    assert dict(named_values({"a": 1})) == {"a": 1}


@pytest.mark.parametrize(
    ("value", "reduction", "words"),
    [
        (torch.ones(2), "mean", r"got a tensor of 2\. Log the mean, or each value under its"),
        ({"a": 1}, "mean", r"\.\.\.\) needs one number or a metric, but got dict"),
        (1.0, "median", r"reduce_fx median\. Use one of mean, sum, min, max"),
    ],
)
def test_other_values_are_refused(value: Any, reduction: str, words: str) -> None:
    with pytest.raises(JobError, match=words):
        LoggedValues().add("training_step", "x", value, EPOCH, 1, reduction)


def test_one_name_has_one_meaning_in_a_hook() -> None:
    values = logged()
    values.add("on_train_epoch_end", "x", 1.0, EPOCH, 1, "sum")
    with pytest.raises(JobError, match=r"\.\.\.\) with different arguments\. Use the same ones"):
        values.add("training_step", "x", 1.0, EPOCH, 1, "sum")
