"""Trains and validates Lightning modules by calling their hooks in the order of `Trainer.fit`.

The optimizer steps on the gradient of all agents, so hooks that see a gradient run only after it
has been synchronised. This module does not import Lightning, because a caller with such a module
has already done so.
"""

from __future__ import annotations

import getpass
import tempfile
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import default_collate

from coterie.config.task_specs import TEST_LOSS
from coterie.errors import JobError, quoted
from coterie.machine.dependencies.torch_modules import device_of
from coterie.tasks.base import DatasetTask
from coterie.tasks.datasets.passes import as_map_style
from coterie.tasks.datasets.samples import Collate, ModelSource, batches, built, gather, to_device
from coterie.tasks.hooks import NoLoss, Progress, TrainingHooks
from coterie.tasks.lightning.module_hooks import call_hook, call_step, check_supported, overrides
from coterie.tasks.lightning.optimizers import configured
from coterie.tasks.lightning.trainer_view import (
    FitState,
    Levels,
    attach_trainer,
    attached,
    state_of,
)
from coterie.types import Batch

SKIP_EPOCH = -1  # what `on_train_batch_start` returns to end an epoch early
VALIDATION_LOSS = "val_loss"

VALIDATION_STEP = "validation_step"
RETURNED = "what validation_step returns"  # stands in for the name of a hook
OF_PASS = Levels(on_step=False, on_epoch=True)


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
    state.optimizer = optimizer
    state.has_started = True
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
    is_first = state.begun_epoch < 0
    state.begun_epoch = data_epoch
    if is_first:
        call_hook(model, "on_train_start")
    call_hook(model, "on_train_epoch_start")


def training_loss(model: nn.Module, batch: Batch) -> Tensor:
    """Run `training_step` with its hooks, and raise NoLoss if it returns None."""
    begin_epoch(model)
    state = state_of(model)
    batch_idx = state.progress.num_epoch_steps
    data = move_batch(model, batch.data)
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
        self._model = model
        self._state = state_of(model)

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


@dataclass(frozen=True, eq=False)
class Lightning(DatasetTask):
    """A task that trains a LightningModule with `training_step` and evaluates it with
    `validation_step`.

    To use the optimizer and schedulers of `configure_optimizers`, pass `configured` and `scheduled`
    from `coterie.tasks.lightning` to `coterie.train`. A module that needs other features of
    Lightning's Trainer is refused when it is built.

    Args:
        name: The name of the task and of its run.
        model: A LightningModule, which is copied, or a function that returns one.
        train: The training set, which is map-style or a stream, or a function that returns it.
        test: The validation set, in the same form.
        metrics: The names of values that `validation_step` logs, for which higher is better.
        collate: A function that combines a list of samples into a batch.
        use: How the trained model reads raw input, with the keys of `task.use` in a job file.
        precision: The precision of training, as `task.precision` in a job file.

    Raises:
        JobError: If a dataset is empty.

    >>> import torch
    >>> class Net(nn.Linear):
    ...     def training_step(self, batch):
    ...         return (self(batch) ** 2).mean()
    ...     def configure_optimizers(self):
    ...         return torch.optim.SGD(self.parameters(), lr=0.1)
    >>> task = Lightning("zero", lambda: Net(1, 1), torch.ones(4, 1), torch.ones(2, 1))
    >>> task.loss(task.build(), task.fetch([0, 1])).shape
    torch.Size([])
    """

    kind: ClassVar[str] = "lightning"
    name: str
    model: ModelSource
    train: Any
    test: Any
    metrics: Sequence[str] = ()
    collate: Collate | None = None

    def __post_init__(self) -> None:
        self._set_fields(
            args=self._arguments(),
            train=as_map_style("train", self.train),
            test=as_map_style("test", self.test),
        )

    @property
    def num_train(self) -> int:
        return len(self.train)

    def build(self) -> nn.Module:
        """Create and set up the module, or raise JobError if it needs Lightning's Trainer."""
        model = set_up_module(built("model", self.model), lambda: self.num_train)
        for parameter in model.parameters():
            parameter._lightning = weakref.ref(model)  # type: ignore[attr-defined]
        return model

    def hooks(self, model: nn.Module, progress: Progress) -> FitHooks:
        """Return the module's hooks. Its `current_epoch` and `global_step` follow `progress`."""
        state_of(model).progress = progress
        return FitHooks(model)

    def fetch(self, indices: Sequence[int]) -> Batch:
        return Batch(gather(self.train, indices, self.collate or default_collate), len(indices))

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the loss of `training_step`, or raise NoLoss if it returns None."""
        with attached(model), self.autocast(model):
            return training_loss(model, batch)

    def score(self, model: nn.Module) -> dict[str, float]:
        """Run validation, and return the metrics, `test_loss` and the values that schedulers
        monitor.

        `test_loss` is the loss that `validation_step` returns, or else the value that it logs as
        `val_loss`.
        """
        with attached(model):
            found = validate(model, batches(self.test, self.collate or default_collate))
            return self._watched_values(model, found) | self._select_scores(found)

    def try_validation(self, model: nn.Module) -> None:
        """Validate on two samples, and raise JobError for unsupported features or missing metrics.

        Any other error causes only a warning, because it may be due to the tiny batch.
        """
        samples = range(min(2, len(self.test)))
        data = gather(self.test, samples, self.collate or default_collate)
        try:
            with attached(model):
                self._select_scores(validate(model, [(len(samples), data)]))
        except JobError:
            raise
        except Exception as error:
            warnings.warn(
                f"{self.name}: The trial validation on 2 samples failed: {quoted(error)}",
                stacklevel=2,
            )

    def _watched_values(self, model: nn.Module, found: Mapping[str, Tensor]) -> dict[str, float]:
        """Return the monitored values from validation or from the latest training steps."""
        state = state_of(model)
        if state.schedules is None:
            return {}
        trained = {**state.logged.of_batch(), **state.logged.of_pass()}
        logged = {**trained, **found}
        missing = [name for name in state.schedules.required if name not in logged]
        if missing and trained:  # an agent that has just joined has logged nothing yet
            raise JobError(
                f"A scheduler monitors {', '.join(missing)}, but the module logs only "
                f"{', '.join(logged)}. Log it in `validation_step`, or change `monitor`."
            )
        return {n: _to_float(n, logged[n]) for n in state.schedules.monitors if n in logged}

    def _select_scores(self, scores: Mapping[str, Tensor]) -> dict[str, float]:
        missing = [name for name in self.metrics if name not in scores]
        if missing:
            raise JobError(
                f"{self.name}: `validation_step` does not log {', '.join(missing)}. It logs "
                f"{', '.join(scores) or 'nothing'}. Log the metric with on_epoch=True, or change "
                "`metrics`."
            )
        selected = {name: _to_float(name, scores[name]) for name in self.metrics}
        for loss in (TEST_LOSS, VALIDATION_LOSS):
            if loss in scores:
                return selected | {TEST_LOSS: _to_float(loss, scores[loss])}
        raise JobError(
            f"{self.name}: `validation_step` reports no loss. Return the loss, or log it as "
            f"{VALIDATION_LOSS}."
        )


def set_up_module(model: nn.Module, count_train: Callable[[], int] = lambda: 1) -> nn.Module:
    """Attach a trainer and run the setup hooks. Raise JobError if the module is unsupported."""
    check_supported(model)
    trial = Progress(batch=1, until={"epochs": 1.0})  # until a learner has the module
    attach_trainer(model, FitState(trial, count_train))
    set_up(model)
    check_supported(model)  # it may have chosen manual optimization
    return model


def _to_float(name: str, value: Tensor) -> float:
    if value.numel() == 1:
        return float(value)
    raise JobError(
        f"{name} must be one number, but is a tensor of {value.numel()} values. Log the mean, or "
        "each value under its own name."
    )


def validate(model: nn.Module, batches: Iterable[tuple[int, Any]]) -> dict[str, Tensor]:
    """Run a validation epoch, and return the logged values and the mean of the returned losses.

    A module without `validation_step` is evaluated with `training_step`.
    """
    state = state_of(model)
    with _validating(state), _evaluation_mode(model):
        call_hook(model, "on_validation_start")
        call_hook(model, "on_validation_epoch_start")
        for batch_idx, (size, data) in enumerate(batches):
            _run_step(model, size, data, batch_idx)
        state.batch_size = 1
        call_hook(model, "on_validation_epoch_end")
        found = state.validated.of_pass()
        state.latest.update(found)
        call_hook(model, "on_validation_end")
    return found


def _run_step(model: nn.Module, size: int, batch: Any, batch_idx: int) -> None:
    state = state_of(model)
    data = move_batch(model, batch)
    state.batch_size = size
    call_hook(model, "on_validation_batch_start", data, batch_idx)
    step = VALIDATION_STEP if overrides(model, VALIDATION_STEP) else "training_step"
    output = call_step(model, step, data, batch_idx)
    loss = output.get("loss") if isinstance(output, Mapping) else output
    if isinstance(loss, Tensor) and loss.numel() == 1:
        state.validated.add(RETURNED, TEST_LOSS, loss, OF_PASS, size)
    call_hook(model, "on_validation_batch_end", output, data, batch_idx)


@contextmanager
def _validating(state: FitState) -> Iterator[None]:
    """Tell the module that it is being validated within the block."""
    outer_size = state.batch_size
    state.is_validating = True
    try:
        yield
    finally:
        state.validated.reset()
        state.batch_size = outer_size
        state.is_validating = False


@contextmanager
def _evaluation_mode(model: nn.Module) -> Iterator[None]:
    """Disable gradients and use evaluation mode, unless the module's hooks choose the mode."""
    modes = {module: module.training for module in model.modules()}
    call_hook(model, "on_validation_model_zero_grad")
    if overrides(model, "on_validation_model_eval"):
        call_hook(model, "on_validation_model_eval")
    else:
        model.eval()
    try:
        with torch.no_grad():
            yield
    finally:
        for module, training in modes.items():
            module.training = training
        call_hook(model, "on_validation_model_train")
