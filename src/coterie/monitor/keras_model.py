"""Provides the `model` of Keras callbacks, and checks which callbacks can work without one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from coterie.errors import CoterieError, JobError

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
        self._model, self.optimizer = model, LocalOptimizer(optimizer)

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
    name, kinds = type(callback).__name__, set(_keras_kinds(callback))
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
