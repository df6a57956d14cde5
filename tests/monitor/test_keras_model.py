"""Callbacks that would not work in a run are refused before it begins."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.config.job import CallableRef, Job, TaskSpec
from coterie.errors import JobError
from coterie.monitor.keras_callbacks import KerasCallbacks


class Hooks:
    """What every callback has."""

    model: Any = None

    def on_epoch_end(self, epoch: int, logs: Any) -> None: ...


def job() -> Job:
    ref = CallableRef(call="m:x")
    task = TaskSpec(model=ref, train=ref, test=ref, metrics={"accuracy": ref})
    return Job(name="s", task=task, optimizer=ref, batch=8, until={"epochs": 4.0})


def keras_callback(name: str, **attributes: Any) -> Any:
    """A callback that looks like one of Keras's own, by name and module."""
    made = type(name, (Hooks,), {"__module__": "keras.callbacks"})()
    vars(made).update(attributes)
    return made


class Saver(Hooks):
    def on_epoch_end(self, epoch: int, logs: Any) -> None:
        self.model.save("x.keras")


class BatchCounter(Hooks):
    def on_train_batch_end(self, batch: int, logs: Any) -> None: ...


@pytest.mark.parametrize(
    ("callback", "is_local", "reason"),
    [
        (
            keras_callback("EarlyStopping", monitor="accuracy"),
            True,
            "monitors accuracy, .* val_accuracy",
        ),
        (keras_callback("BackupAndRestore"), True, "Coterie resumes runs itself"),
        (keras_callback("ReduceLROnPlateau", monitor="val_loss"), False, "needs the model"),
        (
            keras_callback("EarlyStopping", monitor="val_loss", restore_best_weights=True),
            False,
            "EarlyStopping with restore_best_weights needs the model",
        ),
        (Saver(), False, "Saver with on_epoch_end"),
        (BatchCounter(), False, "BatchCounter.on_train_batch_end would not be called"),
    ],
)
def test_callbacks_that_cannot_work_are_refused_before_the_run(
    callback: Any, is_local: bool, reason: str
) -> None:
    with pytest.raises(JobError, match=reason):
        KerasCallbacks([callback]).prepare(job(), (), is_local)


@pytest.mark.parametrize(("score", "mode"), [("accuracy", "max"), ("error", "min")])
def test_the_mode_of_a_callback_follows_from_the_metric(score: str, mode: str) -> None:
    stop = keras_callback("EarlyStopping", monitor="val_accuracy", mode="auto")
    lower = {"accuracy"} if score == "error" else set()
    KerasCallbacks([stop]).prepare(job(), lower, is_local=True)
    assert stop.mode == mode
