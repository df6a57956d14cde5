"""Scales a local step, so that the agents' mean moves as far for each sample as one machine would.

A local step stands for several steps of the job, so its learning rate grows by that factor. Its
batch is smaller than the job's, and an adaptive optimizer would shrink the step by the greater
noise. The gradient is therefore scaled to the noise of the job's batch, and the learning rate is
divided by the same factor. This changes nothing for SGD. It also keeps gradient clipping and Adam's
second moment valid when the batch size changes.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch.optim import SGD, Adam, Optimizer

from coterie.machine.dependencies.torch_internals import foreach_mul_

# Adam's first steps have the full length whatever the noise, so they need no compensation for it.
NUM_FIRST_STEPS = 24


class StepScale(NamedTuple):
    """The factors of one local step."""

    progress: float  # the steps of the job that it stands for
    gradient: float  # the square root of its batch size divided by the job's
    num_agents: int = 1
    num_steps: float = math.inf  # that the job has taken before it


def can_scale_steps(optimizer: Optimizer) -> bool:
    """Return whether this optimizer is known to follow `scaled_step`. AdamW is a kind of Adam."""
    return isinstance(optimizer, SGD | Adam)


def momentum_steps(optimizer: Optimizer) -> float:
    """Return the number of independent gradients that have as little noise as the momentum."""
    group = optimizer.param_groups[0]
    momentum = float(group["betas"][0] if "betas" in group else group["momentum"])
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
    originals = [(group["lr"], group["weight_decay"]) for group in groups]
    for group, (rate, decay) in zip(groups, originals, strict=True):
        group["lr"] = rate * scale.progress / divisor
        group["weight_decay"] = decay * scale.gradient
    try:
        yield
    finally:
        for group, (rate, decay) in zip(groups, originals, strict=True):
            group.update(lr=rate, weight_decay=decay)
