"""Lightning modules as tasks: their steps and hooks are called here, without Lightning's Trainer.

Lightning is not imported here: a caller with such a module has loaded it.
"""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from coterie.config.task_specs import TEST_LOSS
from coterie.errors import JobError, quoted
from coterie.tasks.base import DatasetTask
from coterie.tasks.hooks import Progress
from coterie.tasks.lightning.fit import FitHooks, move_batch, set_up, training_loss
from coterie.tasks.lightning.logged_values import Levels
from coterie.tasks.lightning.module_hooks import call_hook, call_step, check_supported, overrides
from coterie.tasks.lightning.trainer_view import FitState, attach_trainer, attached, state_of
from coterie.tasks.passes import as_map_style
from coterie.tasks.samples import Collate, ModelSource, batches, built, gather
from coterie.types import Batch

VALIDATION_LOSS = "val_loss"

VALIDATION_STEP = "validation_step"
RETURNED = "what validation_step returns"  # in place of a hook that logs it
OF_PASS = Levels(on_step=False, on_epoch=True)


@dataclass(frozen=True, eq=False)
class Lightning(DatasetTask):
    """Minimises what `training_step` returns, and scores by `validation_step`.

    `metrics` names logged values of `validation_step`; higher is better. For the optimizer and
    schedules of `configure_optimizers`, pass `configured` and `scheduled` to `coterie.train`, or
    choose others. Modules that need more of Lightning's Trainer are refused.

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
    args: Mapping[str, Any] = field(init=False, repr=False)

    def __post_init__(self) -> None:
        self._set_fields(
            args=self._arguments(),
            train=as_map_style("train", self.train),
            test=as_map_style("test", self.test),
        )

    @property
    def num_train(self) -> int:
        """Number of training samples."""
        return len(self.train)

    def build(self) -> nn.Module:
        """A new module, set up; raises JobError if it needs more of a Trainer."""
        model = set_up_module(built("model", self.model), lambda: self.num_train)
        for parameter in model.parameters():
            parameter._lightning = weakref.ref(model)  # type: ignore[attr-defined]
        return model

    def hooks(self, model: nn.Module, progress: Progress) -> FitHooks:
        """The module's hooks; its `current_epoch` and `global_step` follow `progress`."""
        state_of(model).progress = progress
        return FitHooks(model)

    def fetch(self, indices: Sequence[int]) -> Batch:
        """The training samples at `indices`, collated in that order."""
        return Batch(gather(self.train, indices, self.collate or default_collate), len(indices))

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """What `training_step` returns. Raises NoLoss where that is None."""
        with attached(model):
            return training_loss(model, batch)

    def score(self, model: nn.Module) -> dict[str, float]:
        """The metrics and `test_loss`: what `validation_step` returns, or logs as `val_loss`.

        Also the values that schedules watch, where they were logged.
        """
        with attached(model):
            found = validate(model, batches(self.test, self.collate or default_collate))
            return self._watched_values(model, found) | self._select_scores(found)

    def try_validation(self, model: nn.Module) -> None:
        """Raise JobError if the module needs more of a trainer, or lacks a metric, on 2 samples.

        Any other error may come from so few samples, and is left for the first score.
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
                f"{self.name}: validation could not be tried on 2 samples: {quoted(error)}",
                stacklevel=2,
            )

    def _watched_values(self, model: nn.Module, found: Mapping[str, Tensor]) -> dict[str, float]:
        """The values that schedules watch, logged in validation or in the last training steps."""
        state = state_of(model)
        if state.schedules is None:
            return {}
        trained = {**state.logged.of_batch(), **state.logged.of_pass()}
        logged = {**trained, **found}
        missing = [name for name in state.schedules.required if name not in logged]
        if missing and trained:  # else this agent has just joined the run
            raise JobError(
                f"expected the module to log {', '.join(missing)}, which its schedule watches, "
                f"found {', '.join(logged)}; log it in validation_step, or change monitor"
            )
        return {n: _to_float(n, logged[n]) for n in state.schedules.monitors if n in logged}

    def _select_scores(self, scores: Mapping[str, Tensor]) -> dict[str, float]:
        missing = [name for name in self.metrics if name not in scores]
        if missing:
            raise JobError(
                f"{self.name}: expected validation_step to log {', '.join(missing)}, found "
                f"{', '.join(scores) or 'nothing logged'}; log it for the epoch, or change metrics"
            )
        selected = {name: _to_float(name, scores[name]) for name in self.metrics}
        for loss in (TEST_LOSS, VALIDATION_LOSS):
            if loss in scores:
                return selected | {TEST_LOSS: _to_float(loss, scores[loss])}
        raise JobError(
            f"{self.name}: expected validation_step to return its loss or to log it as "
            f"{VALIDATION_LOSS}, found neither"
        )


def set_up_module(model: nn.Module, count_train: Callable[[], int] = lambda: 1) -> nn.Module:
    """Let a module build what it leaves to its trainer; JobError if it needs more of one."""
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
        f"expected {name} to be one number, found a tensor of {value.numel()}; log its mean, or "
        "each value under a name of its own"
    )


def validate(model: nn.Module, batches: Iterable[tuple[int, Any]]) -> dict[str, Tensor]:
    """Everything that the module logs for the pass, and the mean loss that its step returns.

    Without a `validation_step`, its `training_step` is used.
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
    state, data = state_of(model), move_batch(model, batch)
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
    """While the module is told that it is validated."""
    outer_size, state.is_validating = state.batch_size, True
    try:
        yield
    finally:
        state.validated.reset()
        state.batch_size, state.is_validating = outer_size, False


@contextmanager
def _evaluation_mode(model: nn.Module) -> Iterator[None]:
    """Evaluation mode without gradients, unless the module has hooks that choose its modes."""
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
