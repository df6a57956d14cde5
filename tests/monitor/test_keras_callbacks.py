"""Keras callbacks receive epochs with the scores that belong to them."""

from __future__ import annotations

import math
import signal
from types import SimpleNamespace
from typing import Any

import pytest

from coterie.errors import CoterieError
from coterie.monitor.keras_callbacks import KerasCallbacks


class RecordingCallback:
    """A callback that records its calls, and may use the model."""

    def __init__(self, ask: Any = lambda model: None) -> None:
        self.calls: list[Any] = []
        self.ask = ask

    def set_params(self, params: dict[str, Any]) -> None: ...

    def set_model(self, model: Any) -> None:
        self.model = model

    def on_train_begin(self, logs: Any) -> None:
        self.calls.append("begin")

    def on_train_end(self, logs: Any) -> None:
        self.calls.append("end")

    def on_epoch_begin(self, epoch: int, logs: Any) -> None:
        self.calls.append(epoch)

    def on_epoch_end(self, epoch: int, logs: Any) -> None:
        self.calls.append((epoch, logs))
        self.ask(self.model)


EVENTS: list[dict[str, Any]] = [
    {"kind": "run"},
    {"kind": "epoch", "data_epoch": 0, "loss": 2.0},
    {"kind": "scores", "metrics": {"accuracy": 0.5, "test_loss": 1.5}},
    {"kind": "epoch", "data_epoch": 1, "loss": 1.0},
    {"kind": "summary"},
]


def test_an_epoch_ends_with_the_scores_that_follow_it() -> None:
    callback, shown = RecordingCallback(), list[Any]()
    show = KerasCallbacks([callback], shown.append)
    for event in EVENTS:
        show(event)
    first = (0, {"loss": 2.0, "val_accuracy": 0.5, "val_loss": 1.5})
    assert callback.calls == ["begin", 0, first, 1, (1, {"loss": 1.0}), "end"]
    assert shown == EVENTS


def test_a_callback_that_stops_training_interrupts_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    raised: list[int] = []
    monkeypatch.setattr(signal, "raise_signal", raised.append)
    show = KerasCallbacks([RecordingCallback(lambda model: setattr(model, "stop_training", True))])
    for event in EVENTS:  # of which another epoch ends before the run does
        show(event)
    assert raised == [signal.SIGINT]


def test_a_callback_that_uses_the_model_raises_an_error() -> None:
    show = KerasCallbacks([RecordingCallback(lambda model: model.get_weights())])
    for event in EVENTS[:2]:
        show(event)
    with pytest.raises(CoterieError, match=r"uses model.get_weights, but the model is in the"):
        show(EVENTS[2])


# As the coordinator of several agents logs them: an epoch is scored before the next one begins, and
# is final once a round of the next one is.
GROUP_EVENTS: list[dict[str, Any]] = [
    {"kind": "run"},
    {"kind": "block", "data_epoch": 0},
    {"kind": "scores", "epochs": 1, "metrics": {"test_loss": 1.5}},
    {"kind": "block", "data_epoch": 1},
    {"kind": "epoch", "data_epoch": 0, "loss": 2.0},
    {"kind": "scores", "epochs": 2, "metrics": {"test_loss": 1.2}},
    {"kind": "epoch", "data_epoch": 1, "loss": 1.0},
    {"kind": "summary"},
]


def test_each_epoch_of_several_agents_ends_with_scores_of_its_own() -> None:
    callback = RecordingCallback()
    show = KerasCallbacks([callback])
    for event in GROUP_EVENTS:
        show(event)
    ends = [(0, {"loss": 2.0, "val_loss": 1.5}), (1, {"loss": 1.0, "val_loss": 1.2})]
    assert callback.calls == ["begin", 0, ends[0], 1, ends[1], "end"]


def test_a_nan_metric_reaches_callbacks_as_a_number():
    logs = {}
    callback = SimpleNamespace(
        set_params=len, set_model=id, on_epoch_end=lambda epoch, values: logs.update(values)
    )
    show = KerasCallbacks([callback])
    show({"kind": "epoch", "data_epoch": 0, "loss": 0.5})
    show({"kind": "scores", "metrics": {"f1": None}})
    assert math.isnan(logs["val_f1"])
