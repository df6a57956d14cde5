"""Optimizers, schedules and counts return to where a checkpoint left them."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR

from coterie.errors import CheckpointError
from coterie.tasks.hooks import Progress
from coterie.training.optimizer_state import (
    check_optimizer_kind,
    followed_by,
    load_optimizer_state,
    optimizer_state,
)


def sgd(num_parameters: int = 1) -> torch.optim.Optimizer:
    return torch.optim.SGD([nn.Parameter(torch.ones(1)) for _ in range(num_parameters)], lr=1.0)


def test_the_rate_the_schedule_and_the_counts_are_restored() -> None:
    first, second = sgd(), sgd()
    schedule, other = StepLR(first, 1, 0.5), StepLR(second, 1, 0.5)
    first.step()
    schedule.step()
    state = optimizer_state(first, schedule, Progress(num_steps=3, data_epoch=1, num_epoch_steps=2))
    progress = Progress(num_epoch_steps=7)
    load_optimizer_state(state, second, other, progress)
    assert (progress.num_steps, progress.data_epoch, progress.num_epoch_steps) == (3, 1, 2)
    assert (second.param_groups[0]["lr"], other.last_epoch) == (0.5, 1)


def test_the_state_of_another_optimizer_is_refused() -> None:
    state = optimizer_state(sgd(), None, Progress())
    with pytest.raises(CheckpointError, match="optimizer SGD, but the job uses Adam"):
        check_optimizer_kind(torch.optim.Adam([nn.Parameter(torch.ones(1))]), state)
    with pytest.raises(CheckpointError, match="belongs to other parameters"):
        load_optimizer_state(state, sgd(2), None, Progress())


def test_a_schedule_follows_what_it_needs() -> None:
    assert followed_by(StepLR(sgd(), 1)) == "nothing"
    assert followed_by(ReduceLROnPlateau(sgd())) == "loss"
