"""Passes on the metrics of Trainer, Lightning and Keras, by which a sweep ranks its trials.

The hooks only observe, so they work with shared batches, with real ranks, and when a script trains
alone.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

from coterie.machine.dependencies.import_hooks import after_import

Receiver = Callable[[dict[str, float]], None]
metrics_receiver: ContextVar[Receiver | None] = ContextVar("metrics_receiver", default=None)


@functools.cache
def watch_metrics() -> None:
    """Hook into each framework as soon as it is imported."""
    after_import("transformers.trainer", _watch_trainer)
    after_import("lightning.pytorch", _watch_lightning)
    after_import("pytorch_lightning", _watch_lightning)
    after_import("keras", _watch_keras)


def _report_after(owner: object, name: str, read: Callable[..., Mapping[str, Any] | None]) -> None:
    """Make a method report the metrics that `read` finds in its arguments."""
    if (original := getattr(owner, name, None)) is None:
        return

    @functools.wraps(original)
    def wrapped(*args: Any, **options: Any) -> Any:
        result = original(*args, **options)
        if receive := metrics_receiver.get():
            numbers = {}
            for key, value in (read(*args, **options) or {}).items():
                with suppress(TypeError, ValueError, RuntimeError):  # as for a confusion matrix
                    numbers[str(key)] = float(value)
            if numbers:
                receive(numbers)
        return result

    setattr(owner, name, wrapped)


def _watch_trainer(module: Any) -> None:
    def evaluated(handler: Any, args: Any, state: Any, control: Any, metrics: Any, **_: Any) -> Any:
        return metrics

    def restored(handler: Any, args: Any, state: Any, control: Any, **_: Any) -> Any:
        step = getattr(state, "best_global_step", None) if args.load_best_model_at_end else None
        rows = (row for row in state.log_history if step and row.get("step") == step)
        return {key: row[key] for row in rows for key in row if key.startswith("eval_")}

    _report_after(module.CallbackHandler, "on_evaluate", evaluated)
    _report_after(module.CallbackHandler, "on_predict", evaluated)
    _report_after(module.CallbackHandler, "on_train_end", restored)


def _watch_lightning(package: Any) -> None:
    def logged(strategy: Any) -> Any:
        trainer = strategy.lightning_module.trainer
        return None if trainer.sanity_checking else trainer.callback_metrics

    for name in ("on_validation_end", "on_test_end", "on_train_end"):
        _report_after(package.strategies.Strategy, name, logged)


def _watch_keras(keras: Any) -> None:
    fits: dict[int, dict[int, Any]] = {}  # the logs of each epoch, by the ID of a fit's callbacks

    def begin(hooks: Any, logs: Any = None) -> None:
        fits[id(hooks)] = {}

    def end_epoch(hooks: Any, epoch: int, logs: Any = None) -> Any:
        fits.get(id(hooks), {})[epoch] = logs
        return logs

    def restored(hooks: Any, logs: Any = None) -> Any:
        epochs = fits.pop(id(hooks), {})
        stops = (c for c in hooks.callbacks if isinstance(c, keras.callbacks.EarlyStopping))
        return next((epochs.get(c.best_epoch) for c in stops if c.best_weights is not None), None)

    def evaluated(hooks: Any, logs: Any = None) -> Any:
        # Keras gives these the names of the training metrics.
        return None if id(hooks) in fits else {f"test_{key}": logs[key] for key in logs or ()}

    kind = getattr(getattr(keras, "callbacks", None), "CallbackList", None)
    _report_after(kind, "on_train_begin", begin)
    _report_after(kind, "on_epoch_end", end_epoch)
    _report_after(kind, "on_train_end", restored)
    _report_after(kind, "on_test_end", evaluated)
