"""The forward and backward passes of one pipeline stage, for any model and any transport."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor


class StagePasses:
    """Keeps the autograd graph of each micro-batch from its forward pass to its backward pass.

    >>> passes = StagePasses()
    >>> _ = passes.forward(0, lambda x: 3 * x, [torch.ones(2, requires_grad=True)])
    >>> passes.backward(0, [torch.tensor([1.0, 2.0])])
    [tensor([3., 6.])]
    """

    def __init__(self) -> None:
        self._in_flight: dict[int, tuple[Sequence[Tensor], list[Tensor]]] = {}

    def __len__(self) -> int:
        return len(self._in_flight)

    def forward(
        self,
        number: int,
        compute: Callable[..., Tensor | Sequence[Tensor]],
        received: Sequence[Tensor] = (),
    ) -> list[Tensor]:
        """Call `compute` with the leaf tensors from the previous stage, and return its outputs."""
        # A stage may start with an in-place operation, which autograd forbids on leaves.
        result: Any = compute(
            *(value.clone() if value.requires_grad else value for value in received)
        )
        outputs = list(result) if isinstance(result, tuple | list) else [result]
        self._in_flight[number] = received, outputs
        return outputs

    def differentiable_outputs(self, number: int) -> list[Tensor]:
        """Return the outputs of a micro-batch for which `backward` needs a gradient."""
        return [value for value in self._in_flight[number][1] if value.requires_grad]

    def backward(self, number: int, gradients: Sequence[Tensor] | None = None) -> list[Tensor]:
        """Accumulate the parameters' gradients, and return those of the inputs that require one.

        The last stage, whose output is the loss, passes no `gradients`.
        """
        outputs = self.differentiable_outputs(number)
        received, _ = self._in_flight.pop(number)
        if outputs:
            torch.autograd.backward(outputs, gradients)
        inputs = (value for value in received if value.requires_grad)
        return [torch.zeros_like(value) if value.grad is None else value.grad for value in inputs]
