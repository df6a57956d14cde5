"""Builds the part of a job's optimizer that updates the parameters of one shard."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from coterie.errors import JobError, quoted
from coterie.training.optimizer_settings import DEVICE_KEYS
from coterie.training.optimizer_state import needs_closure
from coterie.types import Layout

OptimizerFactory = Callable[[list[nn.Parameter]], Optimizer]
NUM_TRIAL_STEPS = 3
TRIAL_LENGTH = 16  # of each axis of a trial parameter
_REMEDY = "Use an optimizer that updates each parameter by itself, such as torch.optim:AdamW."


def whole_optimizer(
    create: OptimizerFactory, layout: Layout, own: Mapping[str, nn.Parameter]
) -> Optimizer:
    """Create the whole model's optimizer, with placeholders for the parameters of other shards.

    Every shard thus has the same parameter groups. The placeholders take no memory, and are never
    updated because they get no gradients.
    """
    return create(
        [
            own[name] if name in own else nn.Parameter(torch.empty(shape, device="meta"))
            for name, shape in zip(layout.names, layout.shapes, strict=True)
        ]
    )


def hyperparameters(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return a copy of each parameter group's settings, such as the learning rate."""
    groups = optimizer.param_groups
    return copy.deepcopy([{k: v for k, v in group.items() if k != "params"} for group in groups])


def set_hyperparameters(optimizer: Optimizer, groups: Sequence[Mapping[str, Any]]) -> None:
    """Give an optimizer the settings that `hyperparameters` has returned for another one."""
    for group, settings in zip(optimizer.param_groups, groups, strict=True):
        group.update({key: value for key, value in settings.items() if key not in DEVICE_KEYS})


def check_per_parameter(create: OptimizerFactory, layout: Layout) -> float:
    """Check on small parameters that an optimizer gives the same result when it is split.

    Returns:
        The number of values that the optimizer stores for each value of a parameter.

    Raises:
        JobError: If its updates depend on other parameters, or on state outside `Optimizer.state`.
    """
    shapes = tuple(tuple(min(n, TRIAL_LENGTH) for n in shape) for shape in layout.shapes)
    small = Layout(layout.names, shapes)
    generator = torch.Generator().manual_seed(0)
    whole = {
        name: nn.Parameter(torch.randn(shape, generator=generator))
        for name, shape in zip(layout.names, shapes, strict=True)
    }
    part = {name: copy.deepcopy(whole[name]) for name in layout.names[::2]}
    optimizer = whole_optimizer(create, small, whole)
    state = dict[Any, Any]()
    problem = f"{type(optimizer).__name__} cannot train a split model"
    if needs_closure(optimizer):
        raise JobError(f"{problem}, because it evaluates the loss several times. {_REMEDY}")
    for _ in range(NUM_TRIAL_STEPS):
        for name, parameter in whole.items():
            parameter.grad = torch.randn(parameter.shape, generator=generator)
            if name in part:
                part[name].grad = parameter.grad.clone()
        restored = whole_optimizer(create, small, part)  # as after the loss of an agent
        restored.state.update(state)
        try:
            optimizer.step()
            restored.step()
        except Exception as error:
            raise JobError(f"{problem}: its step failed ({quoted(error)}). {_REMEDY}") from error
        state = restored.state
    if not all(torch.equal(part[name], whole[name]) for name in part):
        raise JobError(f"{problem}, because its parameters share state. {_REMEDY}")
    values = (value for each in optimizer.state.values() for value in each.values())
    return sum(v.numel() for v in values if torch.is_tensor(v) and v.dim()) / small.size
