"""Calls Keras callbacks from the events of a run, in the order in which `model.fit` would."""

from __future__ import annotations

import signal
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from coterie.config.job import Job
from coterie.errors import CoterieError, JobError
from coterie.runs.log.event_text import EventCallback, metrics_of

if TYPE_CHECKING:
    from torch.optim import Optimizer

# Keras's own callbacks that need the model or its optimizer.
NEED_MODEL = {
    *("LearningRateScheduler", "ModelCheckpoint", "OrbaxCheckpoint", "ReduceLROnPlateau"),
    *("SwapEMAWeights", "TensorBoard"),
}
MONITORS = {"EarlyStopping", "ModelCheckpoint", "ReduceLROnPlateau"}
BATCH_HOOKS = ("on_train_batch_begin", "on_train_batch_end", "on_batch_begin", "on_batch_end")
TEST_HOOKS = ("on_test_begin", "on_test_end", "on_test_batch_begin", "on_test_batch_end")
OTHERWISE = "Use one agent, or call the callback in your own training loop."


class KerasCallbacks:
    """Runs Keras callbacks during training. Pass it to `coterie.train` as `show`.

    The model is evaluated after each epoch, and `on_epoch_end` receives the loss and the metrics,
    whose names start with `val_`. With one agent, callbacks can use the model and its learning
    rate, and their batch hooks are called. With several agents, the model is in other processes, so
    callbacks that need it are rejected. A callback that stops training ends the run as Ctrl-C does.

    Args:
        callbacks: The Keras callbacks.
        show: A function that also receives every event.

    >>> from types import SimpleNamespace
    >>> printer = SimpleNamespace(
    ...     set_params=len, set_model=lambda model: None,
    ...     on_train_begin=lambda logs: None, on_epoch_begin=lambda epoch, logs: None,
    ...     on_epoch_end=lambda epoch, logs: print(epoch, logs), on_train_end=lambda logs: None)
    >>> show = KerasCallbacks([printer])
    >>> show({"kind": "epoch", "data_epoch": 0, "loss": 0.5})
    >>> show({"kind": "scores", "metrics": {"accuracy": 0.9}})
    0 {'loss': 0.5, 'val_accuracy': 0.9}
    """

    def __init__(self, callbacks: Iterable[Any], show: EventCallback = lambda event: None) -> None:
        self._callbacks = list(callbacks)
        self._show = show
        self._reset()

    def _reset(self) -> None:
        self._model: Any = RemoteModel()
        self._params: dict[str, Any] = {"verbose": 0, "epochs": None, "steps": None}
        self._has_begun = self._has_ended = self._is_local = self._is_stop_sent = False
        self._epoch = self._ended_epoch = self._issued_epoch = -1  # the latest of each
        self._losses: dict[int, dict[str, float]] = {}  # Kept until the epoch is evaluated.
        self._scores: dict[int, Mapping[str, float]] = {}
        self._logs: dict[str, float] = {}  # the logs of the last epoch

    @property
    def has_stopped(self) -> bool:
        """Whether a callback has stopped training."""
        return bool(self._model.stop_training)

    def prepare(self, job: Job, lower_is_better: Collection[str], is_local: bool) -> None:
        """Check and configure the callbacks before a run.

        Args:
            job: The job that will be trained.
            lower_is_better: The metrics for which lower values are better.
            is_local: Whether this process trains the model.

        Raises:
            JobError: If a callback cannot work in this run.
        """
        self._reset()  # The object may have been used in an earlier run.
        self._params["epochs"] = job.until.get("epochs")
        if job.task is None or job.task.kind == "separate":
            raise JobError(
                "Keras callbacks do not support separate tasks. Train each task alone, or "
                "combine them in a MultiTask."
            )
        for callback in self._callbacks:
            check_callback(callback, job.task.scores, is_local)
            score = str(getattr(callback, "monitor", "loss")).removeprefix("val_")
            if getattr(callback, "mode", "") == "auto" and score != "loss":
                callback.mode = "min" if score in lower_is_better else "max"

    def __call__(self, event: dict[str, Any]) -> None:
        """Pass an event to `show`, and call the hooks that it triggers."""
        self._show(event)
        kind: str = event["kind"]
        data_epoch: Any = event.get("data_epoch")
        if not self._is_local:
            self._begin()
        if kind == "block":
            self._issued_epoch = data_epoch
        elif kind == "epoch":
            self._end_epochs(before=data_epoch)
            self._losses[data_epoch] = {} if event["loss"] is None else {"loss": event["loss"]}
        elif kind == "scores":  # Without `epochs`, they belong to the last epoch.
            num_epochs = event.get("epochs", max(self._losses, default=-1) + 1)
            self._scores[num_epochs - 1] = metrics_of(event)
        elif kind == "summary" and not self._is_local:
            self._end_epochs()
            self.end_training()
        for ended in sorted(self._losses.keys() & self._scores.keys()):
            self._end_epoch(ended)
        if self._issued_epoch > self._ended_epoch == self._epoch and not self.has_stopped:
            self.begin_epoch(self._issued_epoch)

    # -- called by a training loop in this process ------------------------------------------------

    def begin_training(self, model: Any, optimizer: Optimizer, num_steps: int) -> None:
        """Give the callbacks the model before the first step. It is None unless it is Keras's."""
        self._is_local = True
        if model is not None:
            self._model = LocalModel(model, optimizer)
        else:
            for callback in self._callbacks:
                check_needs_no_model(callback)
        self._params["steps"] = num_steps
        self._begin()

    def begin_epoch(self, data_epoch: int) -> None:
        """Call `on_epoch_begin` when an epoch starts or is resumed."""
        self._end_epochs(before=data_epoch)
        if data_epoch > self._epoch:
            self._epoch = data_epoch
            self._call_hook("on_epoch_begin", data_epoch, {})

    def begin_batch(self, index: int) -> None:
        """Call `on_train_batch_begin` for the batch with this index in the epoch."""
        self._call_hook("on_train_batch_begin", index)

    def end_batch(self, index: int, loss: float) -> None:
        """Call `on_train_batch_end`. `loss` is the mean loss of the epoch so far."""
        self._call_hook("on_train_batch_end", index, {"loss": loss})

    def end_training(self) -> None:
        """Call `on_train_end`, which may still change the weights."""
        if self._has_begun and not self._has_ended:
            self._has_ended = True
            self._call_hook("on_train_end", self._logs)

    # -- hooks ------------------------------------------------------------------------------------

    def _begin(self) -> None:
        if self._has_begun:
            return
        self._has_begun = True
        for callback in self._callbacks:
            callback.set_params(self._params)
            callback.set_model(self._model)
        self._call_hook("on_train_begin", {})

    def _end_epochs(self, before: float = float("inf")) -> None:
        """End the epochs that were not evaluated."""
        for data_epoch in sorted(epoch for epoch in self._losses if epoch < before):
            self._end_epoch(data_epoch)

    def _end_epoch(self, data_epoch: int) -> None:
        self.begin_epoch(data_epoch)
        self._ended_epoch = data_epoch
        scores = self._scores.pop(data_epoch, {})
        self._logs = self._losses.pop(data_epoch) | {
            f"val_{name.removeprefix('test_')}": value for name, value in scores.items()
        }
        self._call_hook("on_epoch_end", data_epoch, dict(self._logs))  # Some add to the logs.
        if self.has_stopped and not (self._is_local or self._is_stop_sent):
            self._is_stop_sent = True  # A second signal would stop without saving.
            signal.raise_signal(signal.SIGINT)

    def _call_hook(self, hook: str, *arguments: Any) -> None:
        for callback in self._callbacks:
            if (method := getattr(callback, hook, None)) is not None:
                method(*arguments)


class ModelNotLocal(CoterieError, AttributeError):
    """A callback accessed the model, which exists only in the agents' processes."""


class RemoteModel:
    """A placeholder for a model that is trained in other processes."""

    stop_training = False

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        raise ModelNotLocal(
            f"A callback uses model.{name}, but the model is in the agents' processes. {OTHERWISE}"
        )


class LocalModel:
    """Wraps the Keras model that this process trains, and exposes torch's optimizer on it."""

    stop_training = False

    def __init__(self, model: Any, optimizer: Optimizer) -> None:
        self._model = model
        self.optimizer = LocalOptimizer(optimizer)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__["_model"], name)


class LocalOptimizer:
    """Exposes the learning rate of a torch optimizer to Keras callbacks.

    >>> import torch
    >>> groups = [{"params": [torch.ones(1)], "lr": rate} for rate in (0.2, 0.4)]
    >>> optimizer = torch.optim.SGD(groups)
    >>> LocalOptimizer(optimizer).learning_rate = 0.1
    >>> [group["lr"] for group in optimizer.param_groups]
    [0.1, 0.2]
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._groups = optimizer.param_groups

    @property
    def learning_rate(self) -> float:
        """The first parameter group's learning rate. Setting it scales all groups."""
        return float(self._groups[0]["lr"])

    @learning_rate.setter
    def learning_rate(self, rate: float) -> None:
        first_rate = self.learning_rate
        for group in self._groups:
            ratio = float(group["lr"]) / first_rate if first_rate else 1.0
            group["lr"] = float(rate) * ratio


def check_callback(callback: Any, scores: Sequence[str], is_local: bool) -> None:
    """Raise JobError for a callback that would not be called as it expects.

    `scores` names the task's metrics, and `is_local` is whether this process trains the model.
    """
    name = type(callback).__name__
    kinds = set(_keras_kinds(callback))
    known = ["loss", "val_loss", *(f"val_{score}" for score in scores)]
    if kinds & MONITORS and callback.monitor not in known:
        raise JobError(
            f"{name} monitors {callback.monitor}, which is not available. Choose one of "
            f"{', '.join(known)}. Metrics are computed on the test set after each epoch."
        )
    if "BackupAndRestore" in kinds:
        raise JobError(
            f"{name} is not supported, because Coterie resumes runs itself. Pass resume= instead."
        )
    hooks = TEST_HOOKS if is_local else (*TEST_HOOKS, *BATCH_HOOKS)
    if unheard := [hook for hook in hooks if _is_users(getattr(callback, hook, None))]:
        raise JobError(
            f"{name}.{unheard[0]} would not be called, because this run calls only the hooks of "
            f"{'epochs and training batches' if is_local else 'epochs'}. "
            + ("Call it in your own training loop." if is_local else OTHERWISE)
        )
    if not is_local:
        check_needs_no_model(callback)


def check_needs_no_model(callback: Any) -> None:
    """Raise JobError if a callback's class shows that it needs the model."""
    needing = NEED_MODEL & set(_keras_kinds(callback))
    restores = getattr(callback, "restore_best_weights", False) is True
    reading = next(_hooks_with_model(type(callback)), "")
    if needing or restores or reading:
        found = "restore_best_weights" if restores else reading
        raise JobError(
            f"{type(callback).__name__}{f' with {found}' if found else ''} needs the model, "
            f"but the model is in the agents' processes. {OTHERWISE}"
        )


def _keras_kinds(callback: Any) -> list[str]:
    kinds = type(callback).__mro__
    return [kind.__name__ for kind in kinds if _is_from_keras(kind)]


def _is_from_keras(thing: Any) -> bool:
    return str(getattr(thing, "__module__", "")).split(".")[0] == "keras"


def _is_users(hook: Any) -> bool:
    return hook is not None and not _is_from_keras(hook)


def _hooks_with_model(kind: type) -> Iterator[str]:
    """Yield the hooks of a user's class that use the model for more than stopping training."""
    for parent in kind.__mro__:
        for name, method in vars(parent).items() if not _is_from_keras(parent) else ():
            names = getattr(getattr(method, "__code__", None), "co_names", ())
            if name.startswith("on_") and "model" in names and "stop_training" not in names:
                yield name
