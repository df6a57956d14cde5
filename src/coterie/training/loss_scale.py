"""Loss scaling, which keeps small gradients from vanishing in float16 (Micikevicius et al. 2018).

A batch whose gradient overflows is repeated with a smaller scale, and its gradient is unscaled
before it is shared. Agents need not agree on a scale, or even on a precision.

To repeat a batch, the host has to wait for its gradient. Once the scale has settled, a fused
optimizer therefore skips an overflowed local step on the GPU, as it does with `GradScaler`. The
steps after an overflow wait again, until the scale has settled anew.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from torch import Tensor, nn

from coterie.errors import NonFiniteError
from coterie.machine.compute.precision import FLOAT16_REMEDY
from coterie.machine.dependencies.torch_internals import foreach_mul_
from coterie.training.outliers import total_norm
from coterie.training.started_step import StartedStep

# Powers of two change no digit of a gradient that stays within the range of its type.
FIRST_SCALE = 2.0**16
MIN_SCALE = 2.0**-8
MAX_SCALE = 2.0**24
BACKOFF = 4
GROWTH_STEPS = 50  # With the backoff, at most 1% of the steps are repeated in the long run.
SETTLING_STEPS = 4  # without an overflow
HEADROOM = 4  # A skipped batch is lost, so such steps keep this far below the settled scale.
SKIPPING_GROWTH_STEPS = 2000  # as in `GradScaler`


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
    num_finite_steps: int = 0  # in a row

    @property
    def is_settled(self) -> bool:
        """Whether an overflow is unlikely enough for `backward_without_wait`."""
        return self.num_finite_steps >= SETTLING_STEPS

    def unsettle(self) -> None:
        """Check the next steps. If a fused SGD skips its first one, its momentum is undefined."""
        self.num_finite_steps = 0

    def candidates(self) -> Iterator[float]:
        """Yield the scales to try on a batch, until one gives a finite gradient."""
        value = self.value
        while value >= MIN_SCALE:
            yield value
            value /= BACKOFF

    def accept(self, value: float) -> None:
        """Continue with a scale that gave a finite gradient, and double it from time to time."""
        if value != self.value:
            self._back_off(value)
        else:
            self._count_finite_step(GROWTH_STEPS)

    def _back_off(self, value: float) -> None:
        self.value = value
        self.num_steps = 0
        self.unsettle()

    def _count_finite_step(self, growth_steps: int) -> None:
        self.num_finite_steps += 1
        self.num_steps += 1
        if self.num_steps >= growth_steps:
            self.value = min(2 * self.value, MAX_SCALE)
            self.num_steps = 0

    def backward_without_wait[T](
        self,
        parameters: Sequence[nn.Parameter],
        scaled_backward: Callable[[float], T],
        step: StartedStep,
    ) -> T:
        """Act like `backward`, but mark an overflow in `step`, whose `wait` adapts the scale."""
        tried = self.value
        loss = scaled_backward(tried / HEADROOM)
        if gradients := _gradients(parameters):
            step.overflowed = _overflowed(gradients)
            step.read_later(step.overflowed, lambda flag: self._note_step(tried, bool(flag)))
            foreach_mul_(gradients, HEADROOM / tried)
        return loss

    def _note_step(self, tried: float, has_overflowed: bool) -> None:
        if has_overflowed:
            self._back_off(max(MIN_SCALE, min(self.value, tried / HEADROOM)))
        else:
            self._count_finite_step(SKIPPING_GROWTH_STEPS)

    def backward[T](
        self, parameters: Sequence[nn.Parameter], scaled_backward: Callable[[float], T]
    ) -> T:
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
            if not (gradients := _gradients(parameters)):
                return loss
            if math.isfinite(total_norm(gradients)):
                foreach_mul_(gradients, 1 / value)
                self.accept(value)
                return loss
            gradients.clear()
            for parameter in parameters:
                parameter.grad = None
        raise NonFiniteError(f"The gradient is not finite at any loss scale. {FLOAT16_REMEDY}")


def _gradients(parameters: Sequence[nn.Parameter]) -> list[Tensor]:
    return [each.grad for each in parameters if each.grad is not None]


def _overflowed(gradients: Sequence[Tensor]) -> Tensor:
    return total_norm(gradients).isfinite().logical_not().float()
