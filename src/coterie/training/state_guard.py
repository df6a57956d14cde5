"""Undoes what a model, a loss or a collator remembers of the data that passed through it.

Such state gets no noise, and it lets one record change the gradients of all later ones.
"""

from __future__ import annotations

import functools
import operator
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import CellType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from coterie.machine.dependencies.newer_types import FROZEN_DICTS
from coterie.machine.dependencies.user_modules import class_members, is_user_module
from coterie.tasks.base import IndexedTask, NamedTask

_ATOMS = frozenset({type(None), bool, int, float, str, bytes})


class StateGuard:
    """A snapshot of some objects. It is restored by `restore`, and at the end of a `with` block.

    It covers their attributes, and the tensors, arrays, containers and modules that those reach.
    In the user's own code it also covers other objects, closures, and the global variables that
    a function names. It does not cover class attributes or the inner state of libraries.

    >>> norm = nn.BatchNorm1d(1)
    >>> with StateGuard(norm):
    ...     norm.last_output = norm(torch.tensor([[1.0], [5.0]]))
    >>> norm.running_mean, hasattr(norm, "last_output")
    (tensor([0.]), False)
    """

    def __init__(self, *roots: object) -> None:
        self._tensors: list[tuple[Tensor, Tensor, Tensor]] = []  # each, its storage, and a copy
        self._arrays: list[tuple[Any, Any]] = []
        self._empty: list[Any] = []  # kept apart, since they are common and fast to check
        self._containers: list[tuple[Any, list[Any]]] = []
        self._cells: list[tuple[CellType, object]] = []
        self._globals: list[tuple[dict[str, Any], str, object]] = []
        self._root_ids = {id(root) for root in roots}
        seen: dict[int, object] = {}
        pending = list(roots)
        while pending:
            item = pending.pop()
            if type(item) not in _ATOMS and id(item) not in seen:
                seen[id(item)] = item
                pending += self._save(item)

    def __enter__(self) -> StateGuard:
        return self

    def __exit__(self, *_: object) -> None:
        self.restore()

    def restore(self) -> None:
        """Return everything to its state at the time of the snapshot."""
        # Writes through `.data` leave no trace, so all values are copied back.
        for tensor, storage, values in self._tensors:
            tensor.data = storage.copy_(values)
        for array, values in self._arrays:
            array[...] = values
        for container in filter(None, self._empty):
            _refill(container, [])
        for container, items in self._containers:
            now = _items(container)
            if len(now) != len(items) or not all(map(operator.is_, now, items)):
                _refill(container, items)
        for cell, value in self._cells:
            cell.cell_contents = value
        for namespace, name, value in self._globals:
            namespace[name] = value

    def _save(self, item: Any) -> Iterable[object]:
        """Save the state of one object, and return the objects that it refers to."""
        if isinstance(item, dict | list | set | deque):
            if not item:
                self._empty.append(item)
                return ()
            self._containers.append((item, items := _items(item)))
            return items
        if isinstance(item, tuple):
            return item
        if isinstance(item, FROZEN_DICTS):
            return [*item.values()]
        if isinstance(item, Tensor):
            if _is_writable(item):
                self._tensors.append((item, item.data, item.data.clone()))
        elif isinstance(item, np.ndarray):
            if item.flags.writeable and not isinstance(item, np.memmap):
                self._arrays.append((item, item.copy()))
        elif isinstance(item, functools.partial):
            return item.func, item.args, item.keywords
        elif isinstance(item, MethodType):
            return item.__self__, item.__func__
        elif isinstance(item, FunctionType):
            return self._save_function(item) if is_user_module(item.__module__) else ()
        elif not isinstance(item, type | ModuleType | Dataset) and hasattr(item, "__dict__"):
            kind = type(item)
            if is_user_module(kind.__module__):
                members = (each for base in kind.__mro__ for each in class_members(base).values())
                return [vars(item), *(m for m in members if isinstance(m, FunctionType))]
            if isinstance(item, nn.Module | SimpleNamespace) or id(item) in self._root_ids:
                return [vars(item)]
        return ()

    def _save_function(self, function: FunctionType) -> Iterator[object]:
        yield from (vars(function), function.__defaults__, function.__kwdefaults__)
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                self._cells.append((cell, cell.cell_contents))
                yield cell.cell_contents
        namespace = function.__globals__
        for name in namespace.keys() & function.__code__.co_names:
            self._globals.append((namespace, name, namespace[name]))
            yield namespace[name]


def task_functions(task: IndexedTask, *roles: str) -> list[object]:
    """Return the task's functions in these roles, or by default all that see its data."""
    args = task.args if isinstance(task, NamedTask) else {}
    return [args.get(role) for role in roles or ("loss", "error", "predict", "weight", "collate")]


def _items(container: Any) -> list[Any]:
    """Return a container's elements, or a dictionary's keys followed by its values."""
    return [*container, *container.values()] if isinstance(container, dict) else [*container]


def _refill(container: Any, items: list[Any]) -> None:
    """Refill a container with the built-in type's methods, since a subclass may block changes."""
    base: Any = next(b for b in (OrderedDict, dict, list, set, deque) if isinstance(container, b))
    base.clear(container)
    if isinstance(container, dict):
        for key, value in zip(items, items[len(items) // 2 :], strict=False):
            base.__setitem__(container, key, value)
    else:
        (base.update if base is set else base.extend)(container, items)


def _is_writable(tensor: Tensor) -> bool:
    if tensor.layout != torch.strided or tensor.is_inference():
        return False
    return tensor.is_contiguous() or 0 not in tensor.stride()  # an expanded view is read-only
