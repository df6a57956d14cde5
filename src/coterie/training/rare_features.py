"""Finds tensors of which a batch touches only a small part, and lengthens Adam's steps for them.

Adam divides a gradient by a second moment that includes it. An agent sees a rare feature, such as
a row of an embedding, fewer times than one machine would. Each gradient is then a larger part of
that moment, and its step is shorter.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.optim import Adam, Optimizer

MAX_DENSITY = 0.25  # the fraction of a gradient's values that are not zero
MIN_SPARSE_FRACTION = 0.9  # of the trained values; a language model has fewer in its embedding
RARE_MARGIN = 1.5  # times the margin of the gain


class RareFeatures:
    """Finds such tensors after 1, 2, 4, ... steps, because that waits for the device."""

    def __init__(self) -> None:
        self.is_model_sparse = False  # whether Adam trains little else
        self._tensors: set[Tensor] = set()
        self._num_steps = 0

    @torch.no_grad()
    def finish_step(
        self, optimizer: Optimizer, gain: float, overflowed: Tensor | None = None
    ) -> None:
        """Add more of their gradients to Adam's momentum. Call it at the end of a scaled step."""
        if not isinstance(optimizer, Adam):
            return
        self._num_steps += 1
        if self._num_steps.bit_count() == 1:
            parameters = [each for group in optimizer.param_groups for each in group["params"]]
            self._tensors = _mostly_untouched(parameters)
            num_rare = sum(each.numel() for each in self._tensors)
            num_trained = sum(each.numel() for each in parameters if each.requires_grad)
            self.is_model_sparse = num_rare > MIN_SPARSE_FRACTION * num_trained
        if gain == 1 or not self._tensors:
            return
        margin = RARE_MARGIN * (gain - 1)
        for group in optimizer.param_groups:
            weight = margin * (1 - float(group["betas"][0])) * (-1 if group["maximize"] else 1)
            for each in self._tensors.intersection(group["params"]):
                if each.grad is not None and "exp_avg" in optimizer.state.get(each, ()):
                    gradient = each.grad
                    if overflowed is not None:  # The optimizer may have skipped this step.
                        gradient = gradient.masked_fill(overflowed.bool(), 0)
                    optimizer.state[each]["exp_avg"].add_(gradient, alpha=weight)


def _mostly_untouched(parameters: list[Tensor]) -> set[Tensor]:
    matrices = [(p, p.grad) for p in parameters if p.grad is not None and p.dim() > 1]
    if not matrices:
        return set()
    device = matrices[0][0].device
    counts = torch.stack([gradient.count_nonzero().to(device) for _, gradient in matrices]).tolist()
    pairs = zip(matrices, counts, strict=True)
    return {each for (each, _), count in pairs if 0 < count <= MAX_DENSITY * each.numel()}
