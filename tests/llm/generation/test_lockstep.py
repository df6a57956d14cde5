"""Lanes share the calls of a module, and nothing else."""

import contextvars
from functools import partial

import pytest
import torch
from torch import nn

from coterie.llm.generation.lockstep import Call, Joint, Lockstep, form_of


class Counting(nn.Module):
    def __init__(self):
        super().__init__()
        self.sizes = []

    def forward(self, rows):
        self.sizes.append(len(rows))
        return 2 * rows


def joined(*modules):
    form = form_of(Call((torch.ones(1),), {}))
    joints = {module: Joint(order, form, (0,), (0,)) for order, module in enumerate(modules)}
    return Lockstep(joints, torch.device("cpu"))


def test_lanes_meet_again_after_one_has_skipped_a_module():
    first, second = Counting(), Counting()

    def lane(size):
        rows = torch.full((size,), float(size))
        return second(rows if size == 1 else first(rows)).tolist()

    found = joined(first, second).map([partial(lane, size) for size in (1, 2, 3)])
    assert found == [[2], [8] * 2, [12] * 3]
    assert (first.sizes, second.sizes) == ([5], [6])


def test_each_lane_keeps_its_own_autocast_and_context():
    module, name = Counting(), contextvars.ContextVar("name")

    def lane(index):
        name.set(index)
        with torch.autocast("cpu", enabled=index > 0):
            module(torch.ones(1))
            return name.get(), torch.is_autocast_enabled("cpu")

    found = joined(module).map([partial(lane, index) for index in range(3)])
    assert found == [(0, False), (1, True), (2, True)]
    assert not torch.is_autocast_enabled("cpu")


def test_a_failure_ends_all_lanes_and_restores_the_modules():
    module, ended = Counting(), []

    def lane(divisor):
        try:
            with torch.no_grad():
                return module(module(torch.ones(1)) * (1 / divisor))
        finally:
            ended.append(divisor)

    with pytest.raises(ZeroDivisionError):
        joined(module).map([partial(lane, divisor) for divisor in (1, 0, 2)])
    assert sorted(ended) == [0, 1, 2]
    assert "forward" not in vars(module)
    assert torch.is_grad_enabled()
