"""Schedules of a script move alike on all agents."""

from __future__ import annotations

from functools import partial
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
from torch.utils.data import DataLoader

from coterie.errors import JobError
from coterie.scripts.user_loop.api import SingleAgent
from coterie.scripts.user_loop.loop import ScriptLoop
from coterie.scripts.user_loop.steps.schedules import (
    SharedScheduler,
    SharedSchedules,
    find_schedulers,
)
from coterie.training.user_loop import RoundPlan
from tests.support.plain_loops import X, initialised, weights_of
from tests.support.script_threads import failure, late_start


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
    behind.step_by_script()
    ahead.step_by_script()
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
        rates.append(rate(optimizer))
    assert rates == [0.25, 0.25]


def test_a_plateau_inside_a_pass_is_refused() -> None:
    loop, optimizer = looped()
    loop.is_in_epoch = True
    with pytest.raises(JobError, match=r"ReduceLROnPlateau\.step\(loss\) inside an epoch"):
        SharedScheduler(ReduceLROnPlateau(optimizer), loop).step_by_script(0.5)


def uneven_schedule(make, call):
    def train(me):
        model, optimizer = initialised(nn.Linear(3, 1))
        scheduler, rates = make(optimizer), []
        model, optimizer, loader = me.prepare(model, optimizer, DataLoader(X, 8))
        for epoch in me.epochs(4):
            for x in loader:
                loss = (model(x) - 1).square().mean()
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                call(scheduler, len(rates), loss.item(), epoch)
                rates.append(rate(optimizer))
        return weights_of(model), rates

    return train


def halving(optimizer):
    return StepLR(optimizer, 1, 0.5)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*lr_scheduler")
@pytest.mark.parametrize("scenario", [partial(failure, at=5), partial(late_start, at=6)])
@pytest.mark.parametrize(
    ("make", "call"),
    [
        (halving, lambda each, step, *_: step % 3 == 2 and each.step()),
        (halving, lambda each, step, *_: step < 7 and each.step()),
        (halving, lambda each, step, loss, epoch: epoch > 1 and each.step()),
        (partial(CosineAnnealingWarmRestarts, T_0=2), lambda each, step, *_: each.step(step / 4)),
    ],
    ids=["every third step", "warm-up", "late", "fraction of an epoch"],
)
def test_a_schedule_advances_only_when_the_script_calls_it(scenario, make, call):
    train = uneven_schedule(make, call)
    for agent in scenario(train):
        torch.testing.assert_close(agent.result, train(SingleAgent()))


def test_a_schedule_that_an_earlier_release_stored_skips_the_call_that_it_includes() -> None:
    loop, optimizer = looped()
    schedules = SharedSchedules()
    schedules.parts.append(part := SharedScheduler(halving(optimizer), loop))
    stored = {"every": "step", "num_steps": 1, "num_passes": 0}
    schedules.load_state_dict({"inner": part.inner.state_dict() | {"last_epoch": 1}, **stored})
    loop.is_in_epoch = True
    part.step_by_script()
    schedules.step()
    part.step_by_script()
    assert schedules.state_dict()["inner"]["last_epoch"] == 2
