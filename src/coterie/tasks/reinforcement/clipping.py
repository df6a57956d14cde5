"""Limits the norm of the gradient before each step."""

from __future__ import annotations

import torch
from torch import nn

from coterie.machine.torch_internals import foreach_mul_, foreach_norm
from coterie.tasks.hooks import TrainingHooks


class GradientClipping(TrainingHooks):
    """Shortens a gradient that is longer than `max_norm`, all parameters together.

    >>> model = nn.Linear(1, 1)
    >>> model.weight.grad, model.bias.grad = torch.tensor([[3.0]]), torch.tensor([4.0])
    >>> GradientClipping(model, max_norm=1.0).before_step()
    >>> model.weight.grad.round(decimals=3)
    tensor([[0.6000]])
    """

    def __init__(self, model: nn.Module, max_norm: float) -> None:
        self._parameters = [p for p in model.parameters() if p.requires_grad]
        self._max_norm = max_norm

    def before_step(self) -> None:
        """The gradient is in the parameters."""
        # As clip_grad_norm_, which spends most of its time on sorting tensors by their device.
        if gradients := [p.grad for p in self._parameters if p.grad is not None]:
            norm = float(torch.linalg.vector_norm(torch.stack(foreach_norm(gradients))))
            if norm > self._max_norm:
                foreach_mul_(gradients, gradients[0].new_full((), self._max_norm / norm))
