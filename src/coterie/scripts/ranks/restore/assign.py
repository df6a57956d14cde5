"""Gives the objects of a running script a captured state.

Objects are changed in place, because libraries refer to them. A missing object is made from a
living one of its type, so a stored name never chooses code to run.
"""

from __future__ import annotations

import contextlib
import copy
import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from pathlib import Path
from types import CellType, FunctionType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from coterie.debug_log import log_fallback
from coterie.machine.dependencies.newer_types import FROZEN_DICTS
from coterie.scripts.ranks.restore.capture import (
    SEPARATOR,
    TRAINED,
    Capture,
    State,
    attributes_of,
    child,
    identity,
    type_name,
)
from coterie.scripts.ranks.restore.generators import write_generator

MISSING: Any = object()
_EXAMPLES: tuple[object, ...] = (
    *([], (), {}, set(), deque(), OrderedDict(), Counter(), torch.Size()),
    *map(defaultdict, (int, float, list)),
    *(each() for each in FROZEN_DICTS),
)


class Assignment:
    """Applies saved changes. Whatever they do not mention returns to its state at the start.

    >>> variables = {"losses": [], "num_worse": 0}
    >>> start = Capture({"main": variables}).as_start()
    >>> saved = Capture({"main": {"losses": [0.5], "num_worse": 0}}, start).changes()
    >>> variables["num_worse"] = 3
    >>> Assignment(Capture({"main": variables}, start), saved).restore("main", variables)
    {'losses': [0.5], 'num_worse': 0}
    """

    def __init__(self, present: Capture, saved: State, device: torch.device | str = "cpu") -> None:
        start = present.start or State()
        self.lost: list[str] = []  # the paths of values that could not be restored
        self.replaced: set[str] = set()  # the names and keys that now refer to other objects
        self.stand_in: Callable[[str], Any] | None = None  # creates a substitute for a lost value
        self._first_paths = start.nodes.keys()
        self._present = present
        self._device = device
        self._originals = start.identities
        self._nodes = start.nodes | saved.nodes
        self._changed = saved.nodes.keys()
        self._tensors = start.tensors | saved.tensors
        self._examples = {type_name(each): each for each in (*present.values.values(), *_EXAMPLES)}
        self._restored: dict[str, Any] = {}
        self._claimed: set[object] = set()

    def restore(self, path: str, value: Any, is_borrowed: bool = False) -> Any:
        """Return the value for a path, or MISSING. `value` is reused unless it is borrowed."""
        if (node := self._nodes.get(path)) is None:
            return value
        kind, name, content = json.loads(node)
        is_equal = node == self._present.state.nodes.get(path) and value is not MISSING
        old = value
        try:
            if kind == "opaque":
                is_shared = is_borrowed and type_name(value) == name
                if path in self._changed and not (is_equal or is_shared):
                    value = self._lose(path, value)
            elif kind in ("scalar", "number", "path", "alias"):
                value = self._immutable(kind, name, content)
            elif kind != "ignored":
                is_free = not is_borrowed and identity(value) not in self._claimed
                own = value if is_free and type_name(value) == name else MISSING
                if kind == "tensor":
                    value = self._tensor(path, own, name, content, is_equal)
                else:
                    value = self._mutable(path, own, kind, name, content, is_equal)
        except Exception:
            log_fallback(f"{path} cannot be restored.")
            self.lost.append(path)
        if old is not MISSING and value is not old and not is_equal:
            self.replaced.add(path.rpartition(SEPARATOR)[2].strip("[]"))
        self._restored[path] = value
        return value

    def _lose(self, path: str, value: Any) -> Any:
        """Note a value that cannot be restored, or replace it if nothing else can refer to it."""
        is_passing = value is MISSING or isinstance(value, Tensor | np.ndarray)
        is_new = path not in self._first_paths and not path.startswith(TRAINED)
        if self.stand_in is not None and is_passing and is_new:
            return self.stand_in(path)
        self.lost.append(path)
        return value

    def _immutable(self, kind: str, name: str, content: Any) -> Any:
        if kind == "alias":
            found = self._restored[content]
            is_view = name == "torch.Tensor" and isinstance(found, nn.Parameter)
            return found.detach() if is_view else found
        if kind == "number":
            return np.dtype(content[0]).type(content[1])
        return Path(content) if kind == "path" else content

    def _mutable(
        self, path: str, value: Any, kind: str, name: str, content: Any, is_equal: bool
    ) -> Any:
        if is_new := value is MISSING:
            value = self._create(kind, name)
        if not isinstance(value, tuple):
            self._claimed.add(id(value))
        self._restored[path] = value
        if kind == "generator":
            write_generator(value, content)
        elif kind == "object":
            self._fill_object(path, value, content, is_new)
        elif kind == "dict" and type(value) in FROZEN_DICTS:
            self._fill_dict(path, entries := dict(value), content, is_new)
            is_same = [*entries] == [*value] and all(entries[key] is value[key] for key in value)
            return value if is_same else type(value)(entries)
        elif kind == "dict":
            self._fill_dict(path, value, content, is_new)
        elif kind == "sequence":
            old = [*value, *[MISSING] * content]
            items = [self.restore(child(path, at), old[at], is_new) for at in range(content)]
            return _with_items(value, [None if item is MISSING else item for item in items])
        elif is_new or not is_equal:
            return _with_items(value, content)
        return value

    def _create(self, kind: str, name: str) -> Any:
        example = self._examples[name]
        if isinstance(example, type | FunctionType | CellType):
            raise TypeError("Code cannot be restored.")
        return copy.deepcopy(example) if kind == "generator" else copy.copy(example)

    def _fill_object(self, path: str, value: Any, names: list[str], is_new: bool) -> None:
        old = attributes_of(value) or {}
        assign: Any = type.__setattr__ if isinstance(value, type) else object.__setattr__
        for name in names:
            item = self.restore(child(path, name), old.get(name, MISSING), is_new)
            if item is not MISSING and item is not old.get(name, MISSING):
                assign(value, name, item)
        for name in old.keys() - set(names):
            if child(path, name) not in self._nodes and not callable(old[name]):
                with contextlib.suppress(AttributeError):
                    delattr(value, name)

    def _fill_dict(self, path: str, value: Any, keys: list[Any], is_new: bool) -> None:
        items = {}
        for stored in keys:
            key = self._key(stored)
            item = self.restore(child(path, stored), dict.get(value, key, MISSING), is_new)
            if item is not MISSING:
                items[key] = item
        # Subclasses such as frozen configurations refuse their own methods.
        base: Any = OrderedDict if isinstance(value, OrderedDict) else dict
        if [*map(_key_identity, dict.keys(value))] != [*map(_key_identity, items)]:
            base.clear(value)
        for key, item in items.items():
            base.__setitem__(value, key, item)

    def _key(self, stored: Any) -> Any:
        if isinstance(stored, list):
            return tuple(map(self._key, stored))
        return self._restored[stored["alias"]] if isinstance(stored, dict) else stored

    def _tensor(self, path: str, value: Any, name: str, content: Any, is_equal: bool) -> Any:
        if value is MISSING or not is_equal:
            value = self._with_values(path, value, name, content)
        self._claimed.add(identity(value))
        if isinstance(value, Tensor) and value.is_leaf:
            value.requires_grad_(content["requires_grad"])
            value.grad = self.restore(child(path, "grad"), value.grad)
        return value

    def _with_values(self, path: str, value: Any, name: str, content: Any) -> Any:
        saved = self._tensors[content["digest"]]
        first = self._originals.get(path)
        # Any other tensor may be a view of the data, which must not be overwritten.
        is_kept = path.startswith(TRAINED) or isinstance(value, nn.Parameter)
        is_kept |= content["is_original"] and first is not None and first() is value
        fits = value is not MISSING and value.shape == saved.shape
        if name.startswith("numpy."):
            if not (fits and is_kept):
                return saved.numpy().copy()
            value[...] = saved.numpy()
            return value
        if fits and is_kept and value.dtype == saved.dtype and 0 not in value.stride():
            with torch.inference_mode(value.is_inference()):
                value.data.copy_(saved)
            return value
        if isinstance(value, nn.Parameter):
            raise ValueError("DDP and the optimizer would keep the old parameter.")
        tensor = saved.to("cpu" if content["is_on_cpu"] else self._device, copy=True)
        return nn.Parameter(tensor, False) if name.endswith(".Parameter") else tensor


def _key_identity(key: object) -> object:
    return id(key) if isinstance(key, Tensor) else key


def _with_items(sequence: Any, items: list[Any]) -> Any:
    if [*map(id, sequence)] == [*map(id, items)]:
        return sequence
    if isinstance(sequence, tuple | frozenset):
        return getattr(type(sequence), "_make", type(sequence))(items)
    sequence.clear()
    (sequence.update if isinstance(sequence, set) else sequence.extend)(items)
    return sequence
