"""Targets that are NaN are left out of the loss and the metrics."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from coterie import MultiTask, Supervised, Table
from coterie.errors import JobError
from coterie.tasks.learning_check import check_learning

INPUTS = torch.tensor([[2.0, -1.0], [0.5, 3.0], [-1.0, 1.0]])
TARGETS = torch.tensor([[1.0, torch.nan], [0.0, 1.0], [torch.nan, torch.nan]])


def supervised(loss, data=None, **options):
    data = data or TensorDataset(INPUTS, TARGETS)
    return Supervised("tags", nn.Identity, data, data, loss, **options)


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("loss", [F.mse_loss, nn.BCEWithLogitsLoss(pos_weight=torch.tensor(3.0))])
def test_missing_values_are_masked(loss, is_shared):
    data = Table(INPUTS, {"tags": TARGETS}) if is_shared else None
    task = supervised(loss, data, metrics={"total": lambda p, t: p.sum() + t.sum()})
    task = MultiTask("all", nn.Identity, [task]) if is_shared else task
    model = task.build()
    expected = (loss(INPUTS[0, :1], TARGETS[0, :1]) + loss(INPUTS[1], TARGETS[1])).item() / 2
    assert task.loss(model, task.fetch([0, 1, 2])).item() == pytest.approx(expected)
    scores = task.score(model)
    assert (scores["test_loss"], scores["total"]) == pytest.approx((expected, 7.5))
    assert "NaN are left out" in check_learning(task)[0]


def test_missing_values_get_no_gradient_and_no_weight():
    task = supervised(F.mse_loss)
    task.judge(outputs := INPUTS.clone().requires_grad_(), TARGETS, outputs.device).backward()
    assert torch.equal(outputs.grad == 0, TARGETS.isnan())
    assert (task.is_weighted, task.weight(task.build(), task.fetch([0, 2]))) == (True, 1)


@pytest.mark.parametrize("loss", [F.cross_entropy, lambda p, t: (p - t).abs().mean()])
def test_a_loss_that_cannot_be_masked_is_refused(loss):
    with pytest.raises(JobError, match="targets of tags are NaN"):
        check_learning(supervised(loss))


def test_a_loss_may_mask_its_targets_itself():
    task = supervised(lambda p, t: (p - t).abs().nanmean())
    assert check_learning(task) == []
    assert task.score(task.build())["test_loss"] == pytest.approx(3.5 / 3)
