"""Calls a Lightning module's training hooks in the order of `Trainer.fit`.

The optimizer steps on the gradient of all agents, so hooks that see a gradient run only after it
has been synchronised.
"""

from __future__ import annotations

import getpass
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.config.task_specs import TEST_LOSS
from coterie.errors import JobError
from coterie.tasks.hooks import NoLoss, TrainingHooks
from coterie.tasks.lightning.module_hooks import call_hook, call_step, overrides
from coterie.tasks.lightning.optimizers import configured
from coterie.tasks.lightning.trainer_view import state_of
from coterie.tasks.samples import device_of, to_device
from coterie.types import Batch

SKIP_EPOCH = -1  # what `on_train_batch_start` returns to end an epoch early


def set_up(model: nn.Module) -> None:
    """Call the `prepare_data`, `setup` and `configure_model` hooks of a new module."""
    if overrides(model, "prepare_data"):
        from filelock import FileLock  # installed with torch, and rarely needed

        lock_name = f"coterie-{getpass.getuser()}-prepare-data.lock"
        with FileLock(Path(tempfile.gettempdir(), lock_name)):  # one agent per machine at a time
            call_hook(model, "prepare_data")
    call_hook(model, "setup", stage="fit")
    call_hook(model, "configure_model")


def move_batch(model: nn.Module, data: Any) -> Any:
    """Move a batch to the module's device, using its batch transfer hooks."""
    device = device_of(model)
    if overrides(model, "on_before_batch_transfer"):
        data = call_hook(model, "on_before_batch_transfer", data, 0)
    if overrides(model, "transfer_batch_to_device"):
        data = call_hook(model, "transfer_batch_to_device", data, device, 0)
    else:
        data = to_device(data, device)
    if overrides(model, "on_after_batch_transfer"):
        data = call_hook(model, "on_after_batch_transfer", data, 0)
    return data


def start_fit(model: nn.Module, optimizer: Optimizer | None) -> None:
    """Record the optimizer, and call `on_fit_start`."""
    state = state_of(model)
    state.optimizer, state.has_started = optimizer, True
    call_hook(model, "on_fit_start")


def _own_optimizer(model: nn.Module) -> Optimizer | None:
    """Create the module's own optimizer for a trial step, or return None if that fails."""
    try:
        return configured(list(model.parameters()))
    except JobError:
        return None


def begin_epoch(model: nn.Module) -> None:
    """Call the hooks for the start of training and of the epoch, unless they have already run."""
    state = state_of(model)
    if not state.has_started:
        start_fit(model, _own_optimizer(model))
    data_epoch = state.progress.data_epoch
    if state.begun_epoch == data_epoch:
        return
    is_first, state.begun_epoch = state.begun_epoch < 0, data_epoch
    if is_first:
        call_hook(model, "on_train_start")
    call_hook(model, "on_train_epoch_start")


def training_loss(model: nn.Module, batch: Batch) -> Tensor:
    """Run `training_step` with its hooks, and raise NoLoss if it returns None."""
    begin_epoch(model)
    state = state_of(model)
    batch_idx, data = state.progress.num_epoch_steps, move_batch(model, batch.data)
    state.batch_size = batch.size
    if call_hook(model, "on_train_batch_start", data, batch_idx) == SKIP_EPOCH:
        raise JobError(
            "`on_train_batch_start` returned -1, which would end the epoch on only one agent. "
            "Return nothing, and remove the unwanted samples from the dataset instead."
        )
    output = call_step(model, "training_step", data, batch_idx)
    outputs = dict(output) if isinstance(output, Mapping) else {"loss": output}
    loss = outputs.get("loss")
    if overrides(model, "on_train_batch_end"):
        detached = {**outputs, "loss": loss.detach()} if isinstance(loss, Tensor) else {}
        state.last_batch = detached, data, batch_idx
    if state.optimizer is not None:
        call_hook(model, "on_before_zero_grad", state.optimizer)
    if output is None:
        raise NoLoss("training_step returned None")
    if not isinstance(loss, Tensor):
        raise JobError(
            f"`training_step` returned an object of type {type(loss).__name__} instead of a loss. "
            "Return the loss tensor, or a dict with it under 'loss'."
        )
    call_hook(model, "on_before_backward", loss)
    return loss


class FitHooks(TrainingHooks):
    """Connects a learner's hooks to those of a Lightning module."""

    may_unfreeze = True

    def __init__(self, model: nn.Module) -> None:
        self._model, self._state = model, state_of(model)

    def start(self, optimizer: Optimizer) -> None:
        start_fit(self._model, optimizer)

    def before_epoch(self) -> None:
        begin_epoch(self._model)

    def before_step(self) -> None:
        """Call the gradient hooks, in which the module may clip the gradient."""
        optimizer = self._state.optimizer
        call_hook(self._model, "on_after_backward")
        call_hook(self._model, "on_before_optimizer_step", optimizer)
        call_hook(
            self._model,
            "configure_gradient_clipping",
            optimizer,
            gradient_clip_val=None,
            gradient_clip_algorithm=None,
        )

    def after_step(self) -> None:
        """Step the per-step schedulers, and call `on_train_batch_end`."""
        state = self._state
        if state.schedules is not None:
            state.schedules.move("step", state.progress.num_epoch_steps)
        if state.last_batch:
            (outputs, data, batch_idx), state.last_batch = state.last_batch, ()
            call_hook(self._model, "on_train_batch_end", outputs, data, batch_idx)
        state.latest.update(state.logged.of_batch())
        state.batch_size = 1

    def after_epoch(self, scores: Mapping[str, float]) -> None:
        """Step the per-epoch schedulers, call `on_train_epoch_end`, and reset the logged values."""
        state = self._state
        num_epochs = state.progress.data_epoch + 1
        if state.schedules is not None:
            state.schedules.move("epoch", num_epochs)
        state.is_epoch_over = True
        logged = {name: torch.tensor(value) for name, value in scores.items() if name != TEST_LOSS}
        state.latest.update(logged)  # another agent may have validated the module
        if state.begun_epoch == state.progress.data_epoch:
            call_hook(self._model, "on_train_epoch_end")
        state.latest.update(state.logged.of_pass())
        if state.schedules is not None:
            state.schedules.move("epoch", num_epochs, scores)
        state.logged.reset()
        state.is_epoch_over = False

    def finish(self) -> None:
        if self._state.begun_epoch >= 0:
            call_hook(self._model, "on_train_end")
            call_hook(self._model, "on_fit_end")
            call_hook(self._model, "teardown", stage="fit")
