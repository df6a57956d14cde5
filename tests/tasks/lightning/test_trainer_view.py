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
from coterie.tasks.lightning.trainer_view import FitState, TrainerView, attach_trainer, state_of
from tests.support.lightning_modules import Net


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
