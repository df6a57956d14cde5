"""Propagates the losses of a batch, and reads them where the wait costs least."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from torch import Tensor, nn

from coterie.errors import NonFiniteError
from coterie.machine.compute.host_copies import start_copy_to_host
from coterie.training.loss_scale import LossScale
from coterie.training.started_step import Loss, StartedStep


@dataclass(frozen=True)
class BackwardPasses:
    """The passes of one step. Each leaves its gradient in the parameters."""

    compute_losses: Callable[[], Iterable[Tensor]]  # yields the loss of each micro-batch
    number: int  # of the step
    started: StartedStep | None  # If it is set, the caller reads and checks the loss later.

    def run(self) -> Loss:
        """Return the sum of the losses."""
        return self._run(is_late=self.started is not None, scale=1.0)

    def run_scaled(
        self, loss_scale: LossScale, parameters: Sequence[nn.Parameter], can_skip: bool
    ) -> Loss:
        """Act like `run` in float16. `can_skip` says whether the optimizer can skip a step."""
        if self.started is not None and can_skip and loss_scale.is_settled:
            backward = partial(self._run, True)
            return loss_scale.backward_without_wait(parameters, backward, self.started)
        # No scale can repair a loss that is not finite, so it is read before any repetition.
        return loss_scale.backward(parameters, partial(self._run, False))

    def _run(self, is_late: bool, scale: float) -> Loss:
        return sum(map(partial(self._backward, is_late, scale), self.compute_losses()))

    def _backward(self, is_late: bool, scale: float, loss: Tensor) -> Loss:
        backward: Callable[[], None] = (loss if scale == 1 else loss * scale).backward
        if is_late:
            backward()
            return loss.detach().float()
        if loss.is_cuda:  # The GPU computes the backward pass while the host waits for the loss.
            copy = start_copy_to_host(loss.detach())
            backward()
            return finite_value(copy.wait(), self.number)
        value = finite_value(loss, self.number)
        backward()
        return value


def finite_value(loss: Loss, step: int, remedy: str = "") -> float:
    """Return a loss as a float, or raise NonFiniteError if it is NaN or infinite.

    >>> import torch
    >>> finite_value(torch.tensor(torch.inf), 7)
    Traceback (most recent call last):
    coterie.errors.NonFiniteError: The loss is inf at step 7. Lower the learning rate, ...
    """
    value = float(loss.detach() if isinstance(loss, Tensor) else loss)
    if not math.isfinite(value):
        raise NonFiniteError(
            f"The loss is {value} at step {step}. Lower the learning rate, or check the data for "
            f"invalid samples. {remedy}".rstrip()
        )
    return value
