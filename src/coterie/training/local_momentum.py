"""Lowers an optimizer's momentum while a group's outer momentum takes its place.

Local momentum that outlasts a round overshoots, and outer momentum amplifies that. Adam's first
beta does not scale its steps, so it can simply be lowered. SGD also gets a negative dampening, with
which a steady gradient gives the same steps and the same momentum buffer as before.

SGD may need its momentum to stay stable in sharp directions of the loss. If one such direction
dominates, the squared cosine between gradient and momentum is about the learning rate's fraction of
the largest stable one. The momentum therefore falls only while that cosine shows a wide margin, and
slowly enough for it to give a warning in time.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer

from coterie.machine.compute.host_copies import HostCopy, start_copy_to_host
from coterie.machine.dependencies.torch_internals import foreach_norm

DECAY_GROWTH = 1.07  # of 1 − momentum in each step of SGD
COSINE_SMOOTHING = 0.9
MIN_COSINE = -0.7  # half of the largest stable learning rate
MIN_OBSERVED_STEPS = 8  # before the momentum falls
MAX_FALLING_STEPS = 200  # These reach any limit.


class MomentumLimit:
    """Limits the momentum of one learner's optimizer, for as long as that is safe.

    Pass `allows_sgd` only if the run can return to exact steps at any time, unlike a script.
    """

    def __init__(self, allows_sgd: bool = True) -> None:
        self._allows_sgd = allows_sgd
        self.is_withdrawn = False
        self._num_steps = 0  # that SGD has taken in a row with a limit
        self._product = 0.0  # a moving sum of the gradient times the momentum
        self._lengths = 0.0  # the same for their norms
        self._latest: HostCopy | None = None  # both values of the previous step

    def is_possible(self, optimizer: Optimizer) -> bool:
        """Return whether `applied` changes this optimizer."""
        groups = optimizer.param_groups
        if isinstance(optimizer, Adam | AdamW):
            return all(isinstance(group["betas"][0], float) for group in groups)
        if type(optimizer) is not SGD or self.is_withdrawn or not self._allows_sgd:
            return False
        return all(0 < group["momentum"] < 1 and not group["maximize"] for group in groups)

    @contextmanager
    def applied(self, optimizer: Optimizer, max_momentum: float) -> Iterator[None]:
        """Limit the momentum for one step, whose gradient is complete.

        No scheduler may step and nothing may save within the block.
        """
        if max_momentum < 1 and type(optimizer) is SGD and self.is_possible(optimizer):
            self._observe(optimizer)
        else:
            self._num_steps = 0
        originals = []
        if max_momentum < 1 and self.is_possible(optimizer):
            for group in optimizer.param_groups:
                limited = self._limited_settings(group, max_momentum)
                originals.append((group, {key: group[key] for key in limited}))
                group.update(limited)
        try:
            yield
        finally:
            for group, settings in originals:
                group.update(settings)

    def _limited_settings(self, group: dict[str, Any], max_momentum: float) -> dict[str, Any]:
        if "betas" in group:
            first, *others = group["betas"]
            return {"betas": (min(first, max_momentum), *others)}
        own = group["momentum"]
        if own <= max_momentum or self._num_steps <= MIN_OBSERVED_STEPS:
            return {}
        growth = DECAY_GROWTH ** min(self._num_steps - MIN_OBSERVED_STEPS, MAX_FALLING_STEPS)
        momentum = max(max_momentum, 1 - (1 - own) * growth)
        dampening = 1 - (1 - group["dampening"]) * (1 - momentum) / (1 - own)
        return {"momentum": momentum, "dampening": dampening, "nesterov": False}

    def _observe(self, optimizer: SGD) -> None:
        """Withdraw the limit if the gradients keep pointing against the momentum."""
        self._num_steps += 1
        if self._latest is not None:  # It is one step old, so that a GPU need not be awaited.
            product, lengths = self._latest.wait().tolist()
            self._product = COSINE_SMOOTHING * self._product + product
            self._lengths = COSINE_SMOOTHING * self._lengths + lengths
            is_stable = self._product >= MIN_COSINE * self._lengths
            self.is_withdrawn = self._num_steps > MIN_OBSERVED_STEPS and not is_stable
        gradients, buffers = [], []
        for parameter, state in optimizer.state.items():
            if parameter.grad is not None and state.get("momentum_buffer") is not None:
                gradients.append(_dense_and_real(parameter.grad))
                buffers.append(_dense_and_real(state["momentum_buffer"]))
        if gradients:
            self._latest = start_copy_to_host(_product_and_lengths(gradients, buffers))


def _dense_and_real(values: Tensor) -> Tensor:
    values = values.to_dense()
    return torch.view_as_real(values) if values.is_complex() else values


@torch.no_grad()
def _product_and_lengths(first: list[Tensor], second: list[Tensor]) -> Tensor:
    """Return the dot product of two vectors that are given in parts, and that of their norms."""

    def stack(values: list[Tensor]) -> Tensor:
        return torch.stack([each.to(first[0].device, torch.float32) for each in values])

    products = [torch.sum(a * b, dtype=torch.float32) for a, b in zip(first, second, strict=True)]
    lengths = stack(foreach_norm(first)).norm() * stack(foreach_norm(second)).norm()
    return torch.stack([stack(products).sum(), lengths])
