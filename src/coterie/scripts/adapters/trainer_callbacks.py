"""Passes a Trainer's events to its callbacks, and carries their state to a returning agent."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

PROGRESS_FIELDS = (
    *("log_history", "best_metric", "best_global_step", "best_model_checkpoint"),
    *("total_flos", "num_input_tokens_seen"),
)
_STEP_EVENTS = (
    *("on_step_begin", "on_substep_end", "on_pre_optimizer_step"),
    *("on_optimizer_step", "on_step_end", "on_log"),
)
_REPORTING_MODULES = ("transformers.integrations", "transformers.utils.notebook")
_REPORTING_CLASSES = ("ProgressCallback", "PrinterCallback")


def is_reporter(callback: object) -> bool:
    """Return whether a callback writes to the screen or to an experiment tracker."""
    return any(
        kind.__module__.startswith(_REPORTING_MODULES) or kind.__name__ in _REPORTING_CLASSES
        for kind in type(callback).__mro__
    )


def is_tracker(callback: object) -> bool:
    """Return whether a callback writes to an experiment tracker."""
    return any(kind.__module__.startswith(_REPORTING_MODULES[0]) for kind in type(callback).__mro__)


def may_decide_alone(callbacks: list[Any], event: str) -> bool:
    """Return whether a user's callback may stop or save now on one agent, as by its clock."""
    return event in ("on_step_end", "on_epoch_end") and any(
        _runs_user_code(each, event) for each in callbacks
    )


def step_callback(callbacks: list[Any]) -> str:
    """Name a user's callback that may read the weights, stop or save in any step, or return ""."""
    for each in callbacks:
        for event in _STEP_EVENTS:
            if _runs_user_code(each, event):
                return f"{type(each).__name__}.{event}"
    return ""


def has_user_callback(callbacks: list[Any]) -> bool:
    """Return whether any callback is not one of transformers' own."""
    return any(not type(each).__module__.startswith("transformers.") for each in callbacks)


def _runs_user_code(callback: object, event: str) -> bool:
    return not str(getattr(callback, event).__module__).startswith("transformers.")


@contextmanager
def going_back(state: Any, step: int, epoch: float | None) -> Iterator[None]:
    """Temporarily set a `TrainerState` to the step and epoch of an earlier log entry."""
    now = state.global_step, state.epoch
    state.global_step, state.epoch = step, epoch
    try:
        yield
    finally:
        state.global_step, state.epoch = now


class Reporters:
    """Runs the callbacks for progress bars and experiment trackers only in the main process.

    The main process is the group's first agent. It may be lost before it has written a log entry,
    so the agent that takes over writes the latest entries again.
    """

    def __init__(self, handler: Any) -> None:
        self._handler = handler
        self._held: list[Callable[[], object]] = []  # the events before the first step
        self._entries: list[tuple[int, Callable[[], object]]] = []  # with the round before each

    def keep_entry(self, deliver: Callable[[], Any], state: Any, committed_round: int) -> None:
        """Save an `on_log` call, to repeat it if this agent becomes the main process."""
        step, epoch = state.global_step, state.epoch

        def repeat() -> None:
            with going_back(state, step, epoch):
                deliver()

        self._entries.append((committed_round, repeat))

    def forget_entries(self, before_round: float = math.inf) -> None:
        """Drop the saved `on_log` calls from before a round, or all of them by default."""
        self._entries = [each for each in self._entries if each[0] >= before_round]

    def send(self, deliver: Callable[[], Any], is_first: bool | None) -> Any:
        """Deliver an event. `is_first` is None while the group is not yet known."""
        if is_first is None:
            self._held.append(deliver)
        elif is_first:
            held = [*self._held, *(repeat for _, repeat in self._entries)]
            self._held = []
            self.forget_entries()
            for event in held:
                self._send_to(event, to_reporters=True)
            return deliver()
        else:
            del self._held[1:]  # a successor needs only `on_train_begin`
        return self._send_to(deliver, to_reporters=False)

    def _send_to(self, deliver: Callable[[], Any], to_reporters: bool) -> Any:
        callbacks = self._handler.callbacks
        chosen = [each for each in callbacks if is_reporter(each) == to_reporters]
        self._handler.callbacks = list(chosen)
        try:
            return deliver()
        finally:
            if (changed := self._handler.callbacks) != chosen:  # by one of the callbacks
                callbacks = changed + [each for each in callbacks if each not in chosen]
            self._handler.callbacks = callbacks


class TrainerProgress:
    """The history, best metric and callback attributes of a Trainer, as a state dict."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        fields = {name: getattr(self._trainer.state, name) for name in PROGRESS_FIELDS}
        return {
            "fields": json.dumps(fields, default=as_plain),
            "callbacks": {key: self._attributes(each) for key, each in self._callbacks().items()},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self._trainer.state).update(json.loads(state["fields"]))
        for key, callback in self._callbacks().items():
            for name, value in state["callbacks"].get(key, {}).items():
                if isinstance(own := getattr(callback, name, None), nn.Module):
                    own.load_state_dict(value)
                else:
                    setattr(callback, name, _placed_like(value, own))

    def _callbacks(self) -> dict[str, Any]:
        ordered = own_callbacks(self._trainer)
        return {f"{type(each).__name__} {at}": each for at, each in enumerate(ordered)}

    def _attributes(self, callback: object) -> dict[str, Any]:
        return {
            name: value.state_dict() if isinstance(value, nn.Module) else value
            for name, value in vars(callback).items()
            if value is not self._trainer.model
            and (isinstance(value, nn.Module) or _is_data(value))
        }


def own_callbacks(trainer: Any) -> list[Any]:
    """Return the callbacks that hold state of the script, in an order that all agents share."""
    callbacks = (each for each in trainer.callback_handler.callbacks if not is_reporter(each))
    return sorted(callbacks, key=lambda each: type(each).__name__)


def as_plain(value: Any) -> Any:
    """Convert a value that JSON does not know, such as a number of numpy."""
    return value.tolist() if hasattr(value, "tolist") else str(value)


def _is_data(value: Any) -> bool:
    if type(value) is dict:
        return all(isinstance(key, str) and _is_data(each) for key, each in value.items())
    if type(value) in (list, tuple):
        return all(map(_is_data, value))
    return type(value) in (bool, int, float, str, Tensor)


def _placed_like(value: Any, own: Any) -> Any:
    """Move the tensors in a peer's value to the devices of this agent's value."""
    if isinstance(value, Tensor) and isinstance(own, Tensor):
        return value.to(own.device)
    if isinstance(value, dict) and isinstance(own, dict):
        return {key: _placed_like(each, own.get(key)) for key, each in value.items()}
    if isinstance(value, list) and isinstance(own, list) and len(value) == len(own):
        return list(map(_placed_like, value, own))
    return value
