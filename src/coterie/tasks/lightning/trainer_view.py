"""The stand-in for `self.trainer` that a Lightning module sees, and the state behind it."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Unpack

from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.errors import JobError
from coterie.tasks.hooks import Progress
from coterie.tasks.lightning.logged_values import Levels, LoggedValues, LogOptions, named_values
from coterie.tasks.lightning.schedules import ModuleSchedules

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
        **options: Unpack[LogOptions],
    ) -> None:
        """Implement `LightningModule.log`."""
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
    trainer: Any = model.__dict__.get("_trainer", model.__dict__.get("trainer"))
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
