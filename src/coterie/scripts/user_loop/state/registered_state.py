"""Reads and restores the objects that a script passes to `me.register_state`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import is_dataclass
from types import SimpleNamespace
from typing import Any

import numpy as np
from torch import Tensor

from coterie.errors import CheckpointError, JobError
from coterie.training.serialization import copy_to_cpu, state_parts


class RegisteredState:
    """Named objects that are restored in place.

    >>> state, progress = RegisteredState(), {"step": 0}
    >>> state.add({"progress": progress})
    >>> state.load_state_dict({"progress": {"step": 7}})
    >>> progress
    {'step': 7}
    """

    def __init__(self) -> None:
        self.objects: dict[str, Any] = {}

    def add(self, objects: Mapping[str, Any]) -> None:
        """Register objects, or raise JobError if one cannot be saved or restored."""
        for name, value in objects.items():
            if not (_has_state_dict(value) or isinstance(_contents(value), dict | list | Tensor)):
                raise JobError(
                    f"me.register_state cannot restore `{name}` in place, because its type is "
                    f"{type(value).__name__}. Keep numbers in a dict and register the dict, or "
                    "pass an object with `state_dict` and `load_state_dict`."
                )
            try:
                state_parts({name: state_of(value)})
            except CheckpointError as error:
                raise JobError(f"me.register_state: {error}") from error
        self.objects.update(objects)

    def state_dict(self) -> dict[str, Any]:
        return {name: state_of(value) for name, value in self.objects.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for name, value in self.objects.items():
            if name in state:
                restore(value, state[name])


def state_of(value: Any) -> Any:
    """Return an object's state as plain values and tensors, which are not copied."""
    value = value.state_dict() if _has_state_dict(value) else _contents(value)
    if isinstance(value, Mapping):
        return {key: state_of(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(state_of, value))
    return value.item() if isinstance(value, np.generic) else value


def restore(target: Any, state: Any) -> Any:
    """Load a state into an object and return it, or return a new value if it is immutable."""
    contents = _contents(target)
    if _has_state_dict(target):
        target.load_state_dict(copy_to_cpu(state))  # it may keep and change what it is given
    elif isinstance(target, Tensor) and isinstance(state, Tensor):
        if target.shape == state.shape:
            target.data.copy_(state)
        else:
            target.data = state.to(target.device, copy=True)
    elif isinstance(contents, dict) and isinstance(state, dict):
        items = {key: restore(contents.get(key), item) for key, item in state.items()}
        contents.clear()
        contents.update(items)
    elif isinstance(target, list | tuple) and isinstance(state, list | tuple):
        values = map(restore, [*target, *[None] * len(state)], state)
        if isinstance(target, tuple):
            return tuple(values)
        target[:] = values
    else:
        return copy_to_cpu(state)
    return target


def _has_state_dict(value: object) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def _contents(value: Any) -> Any:
    is_record = isinstance(value, SimpleNamespace) or is_dataclass(value)
    return getattr(value, "__dict__", value) if is_record else value
