"""Loss scaling, which keeps small gradients from vanishing in float16 (Micikevicius et al. 2018).

A batch whose gradient overflows is repeated with a smaller scale, and not skipped as with
`GradScaler`. Every step therefore takes place, and its gradient is unscaled before it is shared.
Agents need not agree on a scale, or even on a precision.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from torch import nn

from coterie.errors import NonFiniteError
from coterie.machine.compute.precision import FLOAT16_REMEDY
from coterie.machine.dependencies.torch_internals import foreach_mul_

# Powers of two change no digit of a gradient that stays within the range of its type.
FIRST_SCALE = 2.0**16
MIN_SCALE = 2.0**-8
MAX_SCALE = 2.0**24
BACKOFF = 4
GROWTH_STEPS = 50  # With the backoff, at most 1% of the steps are repeated in the long run.


@dataclass
class LossScale:
    """The factor of the loss, which stays just below the one at which gradients overflow.

    >>> scale = LossScale()
    >>> scale.accept(next(each for each in scale.candidates() if each < 5000))
    >>> scale.value
    4096.0
    """

    value: float = FIRST_SCALE
    num_steps: int = 0  # since the value changed

    def candidates(self) -> Iterator[float]:
        """Yield the scales to try on a batch, until one gives a finite gradient."""
        value = self.value
        while value >= MIN_SCALE:
            yield value
            value /= BACKOFF

    def accept(self, value: float) -> None:
        """Continue with a scale that gave a finite gradient, and double it from time to time."""
        self.value, self.num_steps = value, self.num_steps + 1 if value == self.value else 0
        if self.num_steps >= GROWTH_STEPS:
            self.value = min(2 * value, MAX_SCALE)
            self.num_steps = 0

    def backward(
        self, parameters: Sequence[nn.Parameter], scaled_backward: Callable[[float], float]
    ) -> float:
        """Return a loss, and leave its unscaled gradient in parameters that had none.

        `scaled_backward` propagates the loss times its argument, and returns the unscaled loss.

        Raises:
            NonFiniteError: If the loss is not finite, or the gradient is not at any scale.
        """
        for value in self.candidates():
            try:
                loss = scaled_backward(value)
            except NonFiniteError as error:
                raise NonFiniteError(f"{error} {FLOAT16_REMEDY}") from None
            if not (gradients := [each.grad for each in parameters if each.grad is not None]):
                return loss
            if math.isfinite(nn.utils.get_total_norm(gradients)):
                foreach_mul_(gradients, 1 / value)
                self.accept(value)
                return loss
            gradients.clear()
            for parameter in parameters:
                parameter.grad = None
        raise NonFiniteError(f"The gradient is not finite at any loss scale. {FLOAT16_REMEDY}")
