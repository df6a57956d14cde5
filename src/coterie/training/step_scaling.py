"""Scales a local step, so that the agents' mean moves as far for each sample as one machine would.

A local step stands for several steps of the job, so its learning rate grows by that factor. Its
batch is smaller than the job's, and an adaptive optimizer would shrink the step by the greater
noise. The gradient is therefore scaled to the noise of the job's batch, and the learning rate is
divided by the same factor. This changes nothing for SGD. It also keeps gradient clipping and Adam's
second moment valid when the batch size changes.

Momentum would remember several times as many samples, so that the model would follow its gradients
late. Early in a run, when they change quickly, it is therefore shortened. A steady gradient still
moves the model as far.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch.optim import SGD, Adam, Optimizer

from coterie.machine.dependencies.torch_internals import foreach_mul_

# Adam's first steps have the full length whatever the noise, so they need no compensation for it.
NUM_FIRST_STEPS = 24
MAX_MEMORY_FRACTION = 0.1  # of the steps so far, which the momentum may remember unshortened
MIN_MOMENTUM = 0.8  # Long steps need some momentum to stay stable, and to smooth their noise.


class StepScale(NamedTuple):
    """The factors of one local step."""

    progress: float  # the steps of the job that it stands for
    gradient: float  # the square root of its batch size divided by the job's
    gain: float = 1.0  # the part of `progress` that makes up for local steps
    num_steps: float = math.inf  # that the job has taken before it


def can_scale_steps(optimizer: Optimizer) -> bool:
    """Return whether this optimizer is known to follow `scaled_step`. AdamW is a kind of Adam."""
    return isinstance(optimizer, SGD | Adam)


def momentum_steps(optimizer: Optimizer, scale: StepScale) -> float:
    """Return the number of independent gradients that have as little noise as the momentum."""
    momentum = _shortened(_momentum_of(optimizer.param_groups[0]), scale)
    return (1 + momentum) / max(1e-3, 1 - momentum)


@contextmanager
def scaled_step(optimizer: Optimizer, scale: StepScale) -> Iterator[None]:
    """Scale the gradients, and change the optimizer's settings for one step.

    No scheduler may step and nothing may save within the block.
    """
    groups = optimizer.param_groups
    gradients = [p.grad for group in groups for p in group["params"] if p.grad is not None]
    if gradients and scale.gradient != 1:
        with torch.no_grad():
            foreach_mul_(gradients, scale.gradient)
    divisor = scale.gradient
    if isinstance(optimizer, Adam):
        divisor += (1 - divisor) * max(0.0, 1 - scale.num_steps / NUM_FIRST_STEPS)
    originals = []
    for group in groups:
        changes = _with_shorter_momentum(group, scale)
        changes["lr"] = changes.get("lr", group["lr"]) * scale.progress / divisor
        changes["weight_decay"] = group["weight_decay"] * scale.gradient
        originals.append({key: group[key] for key in changes})
        group.update(changes)
    try:
        yield
    finally:
        for group, original in zip(groups, originals, strict=True):
            group.update(original)


def _momentum_of(group: dict[str, Any]) -> float:
    return float(group["betas"][0] if "betas" in group else group["momentum"])


def _shortened(momentum: float, scale: StepScale) -> float:
    same_memory = math.pow(momentum, scale.progress)
    harmless = 1 - scale.progress / max(1.0, MAX_MEMORY_FRACTION * scale.num_steps)
    return min(momentum, max(MIN_MOMENTUM, same_memory, harmless))


def _with_shorter_momentum(group: dict[str, Any], scale: StepScale) -> dict[str, Any]:
    """Return the settings that shorten a group's momentum, and keep its buffers' scale."""
    before = _momentum_of(group)
    momentum = _shortened(before, scale)
    if momentum == before:
        return {}
    if "betas" in group:
        first, second = group["betas"]
        return {"betas": (first + (momentum - before), second)}  # It may be a tensor.
    weight = (1 - momentum) / (1 - before)
    changes = {"momentum": momentum, "dampening": 1 - weight * (1 - group["dampening"])}
    if group["nesterov"]:  # Its step is the gradient plus the momentum times the buffer.
        changes["lr"] = group["lr"] / (1 - before + momentum)
    return changes
