"""The stand-in for `self.trainer` that a Lightning module sees, and the values that it logs."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from numbers import Real
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.errors import JobError
from coterie.machine.compute.torch_device import has_float64
from coterie.machine.dependencies.private_names import require
from coterie.tasks.hooks import Progress
from coterie.tasks.lightning.schedules import ModuleSchedules

Reduction = str | Callable[..., Any]
REDUCTIONS = ("mean", "sum", "min", "max")
STEP_HOOKS = (  # these hooks log per step by default
    "training_step",
    "on_train_batch_start",
    "on_train_batch_end",
    "on_before_zero_grad",
    "on_before_backward",
    "on_after_backward",
    "on_before_optimizer_step",
    "configure_gradient_clipping",
)
SILENT_HOOKS = (  # Lightning refuses self.log here
    "prepare_data",
    "setup",
    "configure_model",
    "configure_optimizers",
    "lr_scheduler_step",
    "on_fit_start",
    "on_fit_end",
    "on_train_end",
    "on_validation_end",
    "on_validation_model_eval",
    "on_validation_model_train",
    "teardown",
)

REPLACED_METHODS = {  # module method: its replacement in TrainerView
    "log": "log",
    "log_dict": "log_dict",
    "optimizers": "find_optimizers",
    "print": "print_text",
}


class Levels(NamedTuple):
    """Whether a value is logged per step, per epoch, or both."""

    on_step: bool
    on_epoch: bool


@dataclass
class _Entry:
    """The running reduction of one name that one hook logs."""

    levels: Levels
    reduction: str
    last: Any = None  # what was logged last: a number, or a metric
    total: Tensor | None = None
    weight: float = 0.0

    def add(self, value: Tensor, batch_size: float) -> None:
        self.last, self.weight = value, self.weight + batch_size
        weighted = value * batch_size if self.reduction == "mean" else value
        if self.total is None:
            self.total = weighted
        elif self.reduction in ("mean", "sum"):
            self.total = self.total + weighted
        else:
            self.total = getattr(torch, f"{self.reduction}imum")(self.total, weighted)

    def of_batch(self) -> Tensor | None:
        if hasattr(self.last, "metric_state"):  # Other objects with `compute` may lack the cache.
            require("torchmetrics", self.last, "_forward_cache")
        found = getattr(self.last, "_forward_cache", None) if is_metric(self.last) else self.last
        return found if isinstance(found, Tensor) else None

    def of_pass(self) -> Tensor:
        if is_metric(self.last):
            return _require_tensor(self.last)
        assert self.total is not None
        return self.total / self.weight if self.reduction == "mean" else self.total


@dataclass
class LoggedValues:
    """The values that were logged in one training or validation epoch.

    >>> values = LoggedValues()
    >>> for loss, batch_size in ((1.0, 30), (4.0, 10)):
    ...     values.add("validation_step", "loss", loss, Levels(True, True), batch_size)
    >>> {name: value.item() for name, value in values.of_pass().items()}
    {'loss': 1.75, 'loss_epoch': 1.75}
    """

    _entries: dict[tuple[str, str], _Entry] = field(default_factory=dict)

    def add(
        self,
        hook: str,
        name: str,
        value: Any,
        levels: Levels,
        batch_size: float,
        reduction: Reduction = "mean",
    ) -> None:
        """Log a number, a one-element tensor or a torchmetrics metric."""
        new = _Entry(levels, _reduction_name(name, reduction))
        entry = self._entries.setdefault((hook, name), new)
        if (entry.levels, entry.reduction) != (new.levels, new.reduction):
            raise JobError(
                f"{hook} calls self.log({name!r}, ...) with different arguments. Use the same ones "
                "each time, or log under another name."
            )
        if is_metric(value):
            entry.last = value
        else:
            entry.add(_to_tensor(name, value), batch_size)

    def of_batch(self) -> dict[str, Tensor]:
        """Return the per-step values of the last batch."""
        return dict(self._named("step", lambda e: e.of_batch() if e.levels.on_step else None))

    def of_pass(self) -> dict[str, Tensor]:
        """Return the per-epoch values."""
        return dict(self._named("epoch", lambda e: e.of_pass() if e.levels.on_epoch else None))

    def reset(self) -> None:
        """Start a new epoch, and reset the logged metrics."""
        for entry in self._entries.values():
            if is_metric(entry.last):
                entry.last.reset()
        self._entries.clear()

    def _named(
        self, suffix: str, read: Callable[[_Entry], Tensor | None]
    ) -> Iterator[tuple[str, Tensor]]:
        for (_, name), entry in self._entries.items():
            if (value := read(entry)) is not None:
                yield name, value
                if all(entry.levels):
                    yield f"{name}_{suffix}", value


def is_metric(value: object) -> bool:
    """Return whether a value is a single torchmetrics metric."""
    is_collection = isinstance(value, nn.ModuleDict)
    return callable(getattr(value, "compute", None)) and not is_collection


def named_values(values: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the items of a mapping or `MetricCollection` that was passed to `self.log_dict`."""
    if isinstance(values, nn.ModuleDict):  # a MetricCollection: copies would never be reset
        yield from values.items(keep_base=False, copy_state=False)  # type: ignore[call-arg]
    else:
        yield from values.items()


def _require_tensor(metric: Any) -> Tensor:
    found: object = metric.compute()
    if isinstance(found, Tensor):
        return found.detach()
    if isinstance(found, Real):
        return torch.tensor(float(found), dtype=torch.float64)
    raise JobError(
        f"The metric {type(metric).__name__} computed an object of type {type(found).__name__} "
        "instead of a tensor. Log its parts with self.log_dict."
    )


def _reduction_name(name: str, reduction: Reduction) -> str:
    given = reduction if isinstance(reduction, str) else getattr(reduction, "__name__", "")
    found = {"avg": "mean", "amin": "min", "amax": "max"}.get(given.lower(), given.lower())
    if found in REDUCTIONS:
        return found
    raise JobError(
        f"self.log({name!r}, ...) has the unsupported reduce_fx {reduction}. Use one of "
        f"{', '.join(REDUCTIONS)}, or log a torchmetrics metric."
    )


def _to_tensor(name: str, value: Any) -> Tensor:
    if isinstance(value, Tensor) and value.numel() == 1:
        found = value.detach().clone().reshape(())
        return found.double() if has_float64(found.device) else found.float()
    if isinstance(value, Real):
        return torch.tensor(float(value), dtype=torch.float64)
    kind = f"a tensor of {value.numel()}" if isinstance(value, Tensor) else type(value).__name__
    raise JobError(
        f"self.log({name!r}, ...) needs one number or a metric, but got {kind}. Log the mean, or "
        "each value under its own name."
    )


@dataclass
class FitState:
    """The training state of one module."""

    progress: Progress = field(default_factory=Progress)
    count_train: Callable[[], int] = lambda: 0  # returns the number of training samples
    optimizer: Optimizer | None = None
    schedules: ModuleSchedules | None = None
    hook: str = ""  # the hook that is running
    has_started: bool = False
    begun_epoch: int = -1
    is_epoch_over: bool = False
    is_validating: bool = False
    batch_size: float = 1  # of the current batch, and 1 between batches
    last_batch: tuple[Any, ...] = ()  # what `on_train_batch_end` gets
    logged: LoggedValues = field(default_factory=LoggedValues)  # in this training epoch
    validated: LoggedValues = field(default_factory=LoggedValues)  # in this validation epoch
    latest: dict[str, Tensor] = field(default_factory=dict)  # every value by name

    def __deepcopy__(self, memo: dict[int, Any]) -> FitState:
        return FitState()  # a copy of a module is not the one that is trained

    @contextmanager
    def running(self, hook: str) -> Iterator[None]:
        """Record that a hook of the module is running within the block."""
        outer, self.hook = self.hook, hook
        try:
            yield
        finally:
            self.hook = outer


class TrainerView:
    """The supported part of `lightning.Trainer`. Any other attribute raises JobError.

    >>> trainer = TrainerView(FitState(Progress(batch=4, until={"epochs": 3}), lambda: 10))
    >>> trainer.current_epoch, trainer.num_training_batches, trainer.estimated_stepping_batches
    (0, 3, 9)
    """

    fit_state: FitState
    # The defaults of a Trainer.
    accumulate_grad_batches = 1
    datamodule = gradient_clip_algorithm = gradient_clip_val = logger = None
    loggers: tuple[Any, ...] = ()
    evaluating = predicting = sanity_checking = testing = False

    def __init__(self, state: FitState) -> None:
        self.__dict__["fit_state"] = state

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # `copy` probes for such methods
            raise AttributeError(name)
        raise JobError(_refusal(name))

    def __setattr__(self, name: str, value: object) -> None:
        raise JobError(_refusal(name))

    @property
    def current_epoch(self) -> int:
        """The number of completed epochs."""
        return self.fit_state.progress.data_epoch

    @property
    def global_step(self) -> int:
        """The number of optimizer steps."""
        return self.fit_state.progress.num_steps

    @property
    def training(self) -> bool:
        return not self.fit_state.is_validating

    @property
    def validating(self) -> bool:
        return self.fit_state.is_validating

    @property
    def max_epochs(self) -> int:
        """The job's limit on epochs, or -1 if it has none."""
        return math.ceil(self.fit_state.progress.until.get("epochs", -1))

    @property
    def max_steps(self) -> int:
        """The job's limit on steps, or -1 if it has none."""
        return math.ceil(self.fit_state.progress.until.get("steps", -1))

    @property
    def num_training_batches(self) -> int:
        """The number of steps in an epoch."""
        num_train = self.fit_state.count_train()
        return math.ceil(num_train / (self.fit_state.progress.batch or num_train))

    @property
    def estimated_stepping_batches(self) -> float:
        """The number of steps that the job's limits allow, which may be infinite."""
        max_steps = math.inf if self.max_steps < 0 else self.max_steps
        if self.max_epochs < 0:
            if max_steps == math.inf and "patience" in self.fit_state.progress.until:
                raise JobError("The module needs the run's length. Add epochs or steps to `until`.")
            return max_steps
        return min(max_steps, self.num_training_batches * self.max_epochs)

    @property
    def optimizers(self) -> list[Optimizer]:
        return [] if self.fit_state.optimizer is None else [self.fit_state.optimizer]

    @property
    def lr_scheduler_configs(self) -> list[Any]:
        schedules = self.fit_state.schedules
        return [] if schedules is None else list(schedules.configs)

    @property
    def callback_metrics(self) -> dict[str, Tensor]:
        """The latest value of everything that was logged."""
        state = self.fit_state
        if state.is_validating:
            return {**state.latest, **state.validated.of_pass()}
        now = state.logged.of_pass() if state.is_epoch_over else state.logged.of_batch()
        return {**state.latest, **now}

    @property
    def precision_plugin(self) -> GradientClipper:
        """The object that `self.clip_gradients` calls."""
        return GradientClipper()

    def log(
        self,
        name: str,
        value: Any,
        prog_bar: bool = False,
        logger: bool | None = None,
        on_step: bool | None = None,
        on_epoch: bool | None = None,
        **options: Any,
    ) -> None:
        """Implement `LightningModule.log`.

        Options such as `sync_dist` have no effect, because a single agent evaluates all samples.
        """
        state = self.fit_state
        if state.hook in SILENT_HOOKS or not state.hook:
            where = state.hook or "code outside a hook"
            raise JobError(
                f"self.log({name!r}, ...) cannot be called in {where}. Move it to a step, or to a "
                "batch or epoch hook."
            )
        is_step = state.hook in STEP_HOOKS and not state.is_validating
        levels = Levels(
            is_step if on_step is None else on_step, not is_step if on_epoch is None else on_epoch
        )
        if not any(levels):
            raise JobError(
                f"self.log({name!r}, ...) has both on_step and on_epoch set to False. Set one of "
                "them to True."
            )
        logged = state.validated if state.is_validating else state.logged
        batch_size = options.get("batch_size") or state.batch_size
        reduction = options.get("reduce_fx", "mean")
        logged.add(state.hook, name, value, levels, batch_size, reduction)

    def log_dict(self, dictionary: Mapping[str, Any], *arguments: Any, **options: Any) -> None:
        """Implement `LightningModule.log_dict`."""
        for name, value in named_values(dictionary):
            self.log(name, value, *arguments, **options)

    def find_optimizers(self, use_pl_optimizer: bool = True) -> Any:
        """Implement `LightningModule.optimizers`."""
        return self.fit_state.optimizer or []

    def print_text(self, *texts: object, **options: Any) -> None:
        """Implement `LightningModule.print`. Every agent prints."""
        print(*texts, **options)


class GradientClipper:
    """Clips gradients by norm or by value."""

    def clip_gradients(self, optimizer: Optimizer, clip_val: float, algorithm: str) -> None:
        """Clip the gradients of an optimizer's parameters, unless `clip_val` is 0."""
        parameters = [p for group in optimizer.param_groups for p in group["params"]]
        if clip_val > 0 and algorithm == "value":
            nn.utils.clip_grad_value_(parameters, clip_val)
        elif clip_val > 0:
            nn.utils.clip_grad_norm_(parameters, clip_val)


def attach_trainer(model: nn.Module, state: FitState) -> None:
    """Attach a trainer view to a module, and replace the methods that need a real Trainer."""
    model.trainer = view = TrainerView(state)  # type: ignore[assignment]
    for name, replacement in REPLACED_METHODS.items():
        model.__dict__[name] = getattr(view, replacement)


@contextmanager
def attached(model: nn.Module) -> Iterator[None]:
    """Attach a temporary trainer view within the block, unless the module already has one."""
    trainer: Any = None
    with suppress(AttributeError, RuntimeError):  # Lightning raises if there is no trainer.
        trainer = model.trainer
    if isinstance(trainer, TrainerView):
        yield
        return
    attach_trainer(model, FitState())
    try:
        yield
    finally:
        model.trainer = trainer
        for name in REPLACED_METHODS:
            del model.__dict__[name]


def state_of(model: nn.Module) -> FitState:
    """Return the training state of a module that has a trainer view."""
    view: Any = model.trainer
    state: FitState = view.fit_state
    return state


def _refusal(name: str) -> str:
    return (
        f"self.trainer.{name} is not available, because Coterie does not use Lightning's Trainer. "
        "Remove it, or write your own training loop with coterie.join()."
    )
