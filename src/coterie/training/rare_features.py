"""Lengthens Adam's local steps for tensors of which a batch touches only a small part.

Adam divides a gradient by a second moment that includes it. An agent sees a rare feature, such as
a row of an embedding, fewer times than one machine would. Each gradient is then a larger part of
that moment, and its step is shorter.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.optim import Adam, Optimizer

MAX_DENSITY = 0.25  # the fraction of a gradient's values that are not zero
RARE_MARGIN = 0.3  # for very many agents


class RareFeatures:
    """Finds such tensors after 1, 2, 4, ... steps, because that waits for the device."""

    def __init__(self) -> None:
        self._num_steps = 0
        self._tensors: set[Tensor] = set()

    @torch.no_grad()
    def lengthen_step(self, optimizer: Optimizer, num_agents: int) -> None:
        """Add more of their gradients to the momentum. Call it after the optimizer's step."""
        if not isinstance(optimizer, Adam):
            return
        self._num_steps += 1
        if self._num_steps.bit_count() == 1:
            self._tensors = _mostly_untouched(optimizer)
        margin = RARE_MARGIN * (1 - 1 / num_agents)
        for group in optimizer.param_groups if self._tensors else ():
            weight = margin * (1 - float(group["betas"][0])) * (-1 if group["maximize"] else 1)
            for each in self._tensors.intersection(group["params"]):
                if each.grad is not None and "exp_avg" in optimizer.state.get(each, ()):
                    optimizer.state[each]["exp_avg"].add_(each.grad, alpha=weight)


def _mostly_untouched(optimizer: Optimizer) -> set[Tensor]:
    parameters = [each for group in optimizer.param_groups for each in group["params"]]
    matrices = [each for each in parameters if each.grad is not None and each.dim() > 1]
    if not matrices:
        return set()
    device = matrices[0].device
    counts = torch.stack([each.grad.count_nonzero().to(device) for each in matrices]).tolist()
    pairs = zip(matrices, counts, strict=True)
    return {each for each, count in pairs if 0 < count <= MAX_DENSITY * each.numel()}
