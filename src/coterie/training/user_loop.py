"""The interface through which a learner calls the user's own training loop."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from torch import nn
from torch.optim import Optimizer

from coterie.errors import CoterieError, NonFiniteError

# Expected samples of this step and of later ones; computed only where batches are prefetched.
UpcomingBatches = Callable[[], Sequence[Sequence[int]]]


class LoopEnded(CoterieError):
    """The user's own loop has ended and takes no further batch."""


class StepSkipped(NonFiniteError):
    """The user's own loop skipped a step, as gradient scalers do. This is not a failure."""


class ScriptRaised(Exception):
    """The script with the user's own loop raised an exception, and has ended."""

    def __init__(self, error: Exception, is_certain_elsewhere: bool) -> None:
        super().__init__(str(error))
        self.error = error
        self.is_certain_elsewhere = is_certain_elsewhere  # other agents will raise it too


class UserLoop(Protocol):
    """The user's own loop, which holds a model and computes its gradients."""

    model: nn.Module
    optimizer: Optimizer
    batch_size: int  # samples of one step over all agents
    upcoming_batches: UpcomingBatches
    batch_ratio: float  # the samples of a global step divided by this agent's samples

    @property
    def weight(self) -> float | None:
        """The divisor of the last step's loss, or None if the loss is a mean over samples."""

    @property
    def has_single_backward(self) -> bool:
        """Whether a step takes one backward pass, after which its gradient may be final."""

    def compute_gradient(self, indices: Sequence[int], data_epoch: int) -> float:
        """Leave the mean gradient of these samples in the model, and return the loss or NaN.

        Raises:
            StepSkipped: If the loop skips the batch.
            LoopEnded: If the loop has ended.
        """

    def finish_gradient(self) -> None:
        """Apply what the loop asked for, such as clipping, to the gradient before the step."""

    def request_epoch(self, data_epoch: int) -> bool:
        """End all earlier epochs, and return whether the loop begins this one."""

    def end(self) -> None:
        """End the loop, and return once its script has come to its end."""
