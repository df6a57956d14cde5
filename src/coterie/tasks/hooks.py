"""Hooks that let a task act before and after the steps and epochs of training."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

from torch import nn
from torch.optim import Optimizer

from coterie.errors import CoterieError


class NoLoss(CoterieError):
    """A task has no loss for this batch, so the batch is skipped."""


@dataclass
class Progress:
    """A learner's position in the run, and the limits of the run."""

    num_steps: int = 0
    data_epoch: int = 0
    num_epoch_steps: int = 0  # steps in the current epoch
    batch: int | None = None  # the global batch size, if known
    until: Mapping[str, float] = field(default_factory=dict)  # as in the job


class TrainingHooks:
    """The hooks that a learner calls for its model. By default, they do nothing."""

    may_unfreeze = False  # whether frozen parameters may become trainable during a run

    def start(self, optimizer: Optimizer) -> None:
        """Run once the model is on its device and has its optimizer."""

    def before_epoch(self) -> None:
        """Run at the start of an epoch, and possibly again in the middle of it."""

    def before_step(self) -> None:
        """Run when the parameters hold the synchronised gradient, for example to clip it."""

    def after_step(self) -> None:
        """Run after the optimizer step, which `Progress` already counts."""

    def after_epoch(self, scores: Mapping[str, float]) -> None:
        """Run after an epoch, before `Progress` advances. `scores` may be empty."""

    def finish(self) -> None:
        """Run after training has ended and the final state is saved."""


class NormClipping(TrainingHooks):
    """Clips the norm of the gradient as Hugging Face's Trainer does, unless `max_norm` is None."""

    def __init__(self, model: nn.Module, max_norm: float | None) -> None:
        self._parameters = [each for each in model.parameters() if each.requires_grad]
        self._max_norm = max_norm

    def before_step(self) -> None:
        if self._max_norm is not None:
            nn.utils.clip_grad_norm_(self._parameters, self._max_norm)


@runtime_checkable
class HookedTask(Protocol):
    """A task whose models have hooks."""

    def hooks(self, model: nn.Module, progress: Progress) -> TrainingHooks:
        """Create the hooks for a model that has no optimizer yet. The learner sets `progress`."""


def hooks_of(task: object, model: nn.Module, progress: Progress) -> TrainingHooks:
    """Return the task's hooks for a model, or hooks that do nothing."""
    return task.hooks(model, progress) if isinstance(task, HookedTask) else TrainingHooks()
