"""Schedules of a script move alike on all agents."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import (
    CosineAnnealingWarmRestarts,
    LRScheduler,
    OneCycleLR,
    ReduceLROnPlateau,
    SequentialLR,
    StepLR,
)

from coterie.errors import JobError
from coterie.scripts.user_loop.loop import ScriptLoop
from coterie.scripts.user_loop.steps.schedules import (
    SharedScheduler,
    SharedSchedules,
    find_schedulers,
)
from coterie.training.user_loop import RoundPlan


def looped() -> tuple[ScriptLoop, torch.optim.Optimizer]:
    model = nn.Linear(6, 6)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    return ScriptLoop(model, optimizer, batch_size=2), optimizer


def rate(optimizer: torch.optim.Optimizer) -> float:
    return float(optimizer.param_groups[0]["lr"])


class Nested(StepLR):
    """As warm-up schedulers of other libraries, which hold the one that follows."""

    def __init__(self, optimizer: torch.optim.Optimizer, after: LRScheduler) -> None:
        self.after = after
        super().__init__(optimizer, 1)


def test_all_schedulers_of_an_optimizer_are_found_in_order() -> None:
    _, optimizer = looped()
    StepLR(looped()[1], 1)  # of another optimizer
    joint = SequentialLR(optimizer, [StepLR(optimizer, 1), StepLR(optimizer, 2)], milestones=[2])
    nested, plateau = Nested(optimizer, StepLR(optimizer, 3)), ReduceLROnPlateau(optimizer)
    assert find_schedulers([optimizer]) == [joint, nested, plateau]
    assert find_schedulers([optimizer], known=[joint]) == [nested, plateau]


def test_a_restored_schedule_continues_from_the_other_member_s() -> None:
    loop, optimizer = looped()
    ahead = SharedScheduler(StepLR(optimizer, 1, 0.5), loop)
    loop.is_in_epoch = True
    for _ in range(3):
        ahead.step()
        ahead.step_by_script()
    other_loop, other = looped()
    behind = SharedScheduler(StepLR(other, 1, 0.5), other_loop)
    behind.load_state_dict(ahead.state_dict())
    other.load_state_dict(optimizer.state_dict())
    behind.step()
    ahead.step()
    assert behind.inner.get_last_lr() == ahead.inner.get_last_lr() == [0.5**4]


def test_a_schedule_stays_at_its_end() -> None:
    loop, optimizer = looped()
    schedule = SharedScheduler(
        OneCycleLR(optimizer, 1.0, total_steps=4, anneal_strategy="linear"), loop
    )
    loop.is_in_epoch = True
    rates = []
    for _ in range(9):
        rates.append(optimizer.param_groups[0]["lr"])
        schedule.step()
        schedule.step_by_script()
    assert rates[3:] == [pytest.approx(1.0 / 25 / 1e4)] * 6


def test_a_schedule_of_equal_steps_ends_where_it_does_under_plain_python() -> None:
    loop, optimizer = looped()
    loop.round_plan = RoundPlan("a", {})
    schedule = SharedScheduler(OneCycleLR(optimizer, 1.0, total_steps=4), loop)
    loop.is_in_epoch = True
    for _ in range(4):
        schedule.step()
        schedule.step_by_script()
    assert schedule.inner.last_epoch == 4


def test_a_plateau_is_that_of_the_first_agent_s_losses() -> None:
    agreed: dict[str, Any] = {}
    rates = []
    for own_losses in ([1.0, 1.0, 1.0], [3.0, 2.0, 1.0]):  # the second agent's fall
        loop, optimizer = looped()
        plateau = ReduceLROnPlateau(optimizer, patience=0, factor=0.5)
        SharedScheduler(plateau, loop, agreed.setdefault).take_over()
        for loop.num_epochs, loss in enumerate(own_losses, start=1):
            plateau.step(loss)
            plateau.step(loss)  # which counts once
        rates.append(rate(optimizer))
    assert rates == [0.25, 0.25]


def test_a_newcomer_takes_the_step_of_the_plateau_that_its_state_lacks() -> None:
    agreed = {"2": 1.0}
    loop, optimizer = looped()
    shared = SharedScheduler(
        ReduceLROnPlateau(optimizer, patience=0, factor=0.5), loop, agreed.setdefault
    )
    other = SharedScheduler(ReduceLROnPlateau(looped()[1], patience=0, factor=0.5), loop)
    loop.num_epochs = 1
    other.step_by_script(1.0)
    shared.load_state_dict(other.state_dict())
    optimizer.param_groups[0]["lr"] = 1.0
    shared.begin(2)
    assert rate(optimizer) == 0.5


def test_a_plateau_inside_a_pass_is_refused() -> None:
    loop, optimizer = looped()
    loop.is_in_epoch = True
    with pytest.raises(JobError, match=r"ReduceLROnPlateau\.step\(loss\) inside an epoch"):
        SharedScheduler(ReduceLROnPlateau(optimizer), loop).step_by_script(0.5)


def test_a_fraction_of_an_epoch_follows_common_steps() -> None:
    """As in the documentation of torch: `scheduler.step(epoch + i / num_batches)`."""
    alone = looped()[1]
    plain = CosineAnnealingWarmRestarts(alone, T_0=2)
    loop, optimizer = looped()
    shared = SharedScheduler(CosineAnnealingWarmRestarts(optimizer, T_0=2), loop, steps_per_epoch=5)
    loop.is_in_epoch = True
    for number in range(20):
        plain.step(number / 5)
        shared.step()
        if number % 3 == 0:  # in other steps, this agent has no samples
            shared.step_by_script(number / 5)
        assert rate(optimizer) == pytest.approx(rate(alone))


def test_several_schedules_have_one_state_that_the_first_release_could_have_written() -> None:
    def made() -> tuple[SharedSchedules, torch.optim.Optimizer]:
        loop, optimizer = looped()
        schedules = SharedSchedules()
        parts = [StepLR(optimizer, 1, 0.5), ReduceLROnPlateau(optimizer, patience=0)]
        schedules.parts += [SharedScheduler(part, loop) for part in parts]
        loop.is_in_epoch = True
        return schedules, optimizer

    schedules, _ = made()
    for _ in range(3):
        schedules.step()
    schedules.parts[0].step_by_script()
    state = schedules.state_dict()
    again, _ = made()
    again.load_state_dict(state)
    assert again.state_dict() == state
    one = {key: state[key] for key in ("inner", "every", "num_steps", "num_passes")}
    again.load_state_dict(one)
    assert again.parts[0].inner.get_last_lr() == [0.125]
