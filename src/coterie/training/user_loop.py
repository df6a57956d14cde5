"""The user's own training loop, as a learner calls it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from torch import nn
from torch.optim import Optimizer

from coterie.errors import CoterieError, NonFiniteError

# Expected samples of this step and of later ones; computed only where batches are prefetched.
UpcomingBatches = Callable[[], Sequence[Sequence[int]]]


class LoopEnded(CoterieError):
    """The user's own loop has ended: it takes no further batch."""


class StepSkipped(NonFiniteError):
    """The user's own loop skips the step on a batch, as gradient scalers do: this is no failure."""


class ScriptRaised(Exception):
    """The script with the user's own loop raised an exception, and has ended."""

    def __init__(self, error: Exception, is_certain_elsewhere: bool) -> None:
        super().__init__(str(error))
        self.error = error
        self.is_certain_elsewhere = is_certain_elsewhere  # other agents will raise it too


class UserLoop(Protocol):
    """The user's own loop: it has a model and computes its gradients."""

    model: nn.Module
    optimizer: Optimizer
    batch_size: int  # samples of one step over all agents
    upcoming_batches: UpcomingBatches
    batch_ratio: float  # of the samples that a step stands for to those that this agent takes

    @property
    def weight(self) -> float | None:
        """What the losses of the last step are a mean of; None if they are of samples."""

    @property
    def has_single_backward(self) -> bool:
        """Whether a step takes one backward pass, after which its gradient may be final."""

    def compute_gradient(self, indices: Sequence[int], data_epoch: int) -> float:
        """Leave the mean gradient on these samples in the model; the loss, NaN if not reported.

        Raises StepSkipped where the loop skips the batch, and LoopEnded where it has ended.
        """

    def finish_gradient(self) -> None:
        """Apply what the loop asked for, such as clipping, to the gradient before the step."""

    def request_epoch(self, data_epoch: int) -> bool:
        """End all earlier epochs; whether the loop begins this one."""

    def end(self) -> None:
        """End the loop, and return once its script has come to its end."""
