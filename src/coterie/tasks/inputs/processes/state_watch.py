"""Notices any change in the objects that a dataset and its collate function can reach.

The state that extension modules keep in C, and that libraries keep in their modules and classes,
is invisible here. Only the comparison of batches can reveal it.
"""

from __future__ import annotations

import array
import ctypes
import enum
import functools
import io
import logging
import operator
import os
import random
import threading
import weakref
import zipfile
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextvars import ContextVar
from itertools import chain
from pathlib import PurePath
from types import (
    BuiltinMethodType,
    CellType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    MethodWrapperType,
    ModuleType,
)
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coterie.machine.dependencies.user_modules import class_members, is_user_module
from coterie.machine.processes.written_pages import MemoryWatch, Range
from coterie.tasks.inputs.processes.module_variables import Namespace, is_user_namespace
from coterie.tasks.inputs.processes.packing import describe, span_bytes
from coterie.tasks.inputs.processes.refusals import TOO_LARGE, unwatchable

# Longer or further containers are compared with `==`, which is fast but takes 1.0 for 1.
MAX_EXACT_ITEMS, MAX_EXACT_CONTAINERS = 256, 1000
MAX_OBJECTS = 500_000  # A snapshot of more would take many seconds, and hundreds of megabytes.
MAX_SUMMED_BYTES = 64 << 20
GENERATOR = "a random generator in "

_ATOMS = frozenset({type(None), bool, int, float, complex, str, bytes, range})
_CONTAINERS = (dict, list, set, deque)
# What these objects remember does not affect what they return.
_CONSTANTS = (PurePath, enum.Enum, np.number, logging.Logger, zipfile.ZipFile)
_GENERATORS = (
    *(random.Random, torch.Generator, np.random.RandomState, np.random.Generator),
    *(np.random.BitGenerator, np.random.SeedSequence),
)
_MISSING = object()


class Unwatchable(Exception):
    """The dataset holds something whose changes cannot be noticed. The message is the refusal."""


class StateWatch:
    """A snapshot of some objects and module-level variables, which is taken just before a fork.

    >>> sizes = {"crop": [32]}
    >>> watch = StateWatch({"sizes": sizes})
    >>> watch.change()
    ''
    >>> sizes["crop"][0] = 64
    >>> watch.change()
    '`sizes`'
    """

    def __init__(
        self,
        roots: Mapping[str, object],
        variables: Iterable[tuple[Namespace, str]] = (),
        max_objects: int = MAX_OBJECTS,
    ) -> None:
        self.namespaces: dict[int, Namespace] = {}  # of the user's functions
        self.definitions: dict[int, object] = {}  # the user's classes and functions
        self._exact: list[tuple[str, Callable[[], Collection[Any]], list[Any]]] = []
        self._probes: list[tuple[str, Callable[[], object], object]] = []
        self._containers: list[Any] = []
        self._copies: list[Any] = []
        self._labels: list[str] = []
        self._tensors: list[Tensor] = []
        self._ranges: dict[Range, str] = {}
        self._owners: list[object] = []  # They keep the watched memory allocated.
        self._seen: dict[int, object] = {id(each): each for each in _global_generators()}
        self._pending = deque((f"`{name}`", root) for name, root in roots.items())
        for namespace, name in variables:
            self._watch(f"`{name}`", functools.partial(_variable, namespace, name))
        while self._pending:
            if len(self._seen) + len(self._pending) > max_objects:
                raise Unwatchable(TOO_LARGE)
            label, item = self._pending.popleft()
            if type(item) not in _ATOMS and id(item) not in self._seen:
                self._seen[id(item)] = item
                self._visit(label, item)
        self._probe("a setting of PyTorch or of the process", _settings)
        self._probe("a tensor", functools.partial(_addresses, self._tensors))
        self.num_objects = len(self._seen)
        self._memory = self._watch_memory()

    def start(self) -> None:
        """Begin to watch large arrays. Both processes call this after the fork."""
        if self._memory is not None:
            self._memory.start()

    def change(self) -> str:
        """Name something that has changed, or return ""."""
        label = "an object"
        try:
            for label, read, items in self._exact:
                if not _are_identical(read(), items):
                    return label
            for label, probe, value in self._probes:
                if probe() != value:
                    return label
            label = "a large container"
            if self._containers != self._copies:
                are_equal = [*map(operator.eq, self._containers, self._copies)]
                return self._labels[are_equal.index(False)]
        except Exception:  # For example, an array was replaced, or a file was closed.
            return label
        address = None if self._memory is None else self._memory.changed_address()
        if address is None:
            return ""
        return self._ranges[min(self._ranges, key=lambda each: abs(each[0] - address))]

    def _watch_memory(self) -> MemoryWatch | None:
        if not self._ranges:
            return None
        memory = MemoryWatch(self._ranges)
        if memory.num_summed_bytes > MAX_SUMMED_BYTES:
            raise Unwatchable(unwatchable("large arrays in shared memory or in writable files"))
        memory.prepare()
        return memory

    def _watch(self, label: str, read: Callable[[], Collection[Any]]) -> None:
        """Watch which objects a function returns, and those objects too."""
        self._exact.append((label, read, items := list(read())))
        self._follow(label, items)

    def _probe(self, label: str, probe: Callable[[], object]) -> None:
        self._probes.append((label, probe, probe()))

    def _follow(self, label: str, items: Collection[Any]) -> None:
        kinds = set(map(type, items))
        if kinds == {tuple}:  # Millions of (path, label) pairs need no Python loop.
            self._follow(label, list(chain.from_iterable(items)))
        elif not all(kind in _ATOMS or issubclass(kind, _CONSTANTS) for kind in kinds):
            self._pending.extend((label, item) for item in items if type(item) not in _ATOMS)

    def _visit(self, label: str, item: Any) -> None:
        kind = type(item)
        if issubclass(kind, _CONSTANTS) or kind is random.SystemRandom:
            return
        if refusal := getattr(kind, "workers_refusal", ""):
            raise Unwatchable(refusal)
        if issubclass(kind, _GENERATORS):
            self._probe(GENERATOR + label, functools.partial(generator_state, item))
        elif issubclass(kind, type | ModuleType | FunctionType):
            self._visit_code(label, item)
        elif issubclass(kind, io.IOBase):  # A worker has its own offset in a file that it reads.
            if not item.closed and item.writable() and item.seekable():
                self._probe(label, item.tell)
        elif kind.__module__ == "sqlite3" and hasattr(kind, "fetchone"):  # Each query resets it.
            self._follow(label, [item.connection])
        elif kind.__module__.partition(".")[0] == "pandas" and hasattr(kind, "to_numpy"):
            self._visit_table(label, item)
        else:
            self._visit_contents(label, item, kind)
            if kind not in _CONTAINERS and kind not in (tuple, np.ndarray, Tensor):
                self._visit_attributes(label, item, kind)

    def _visit_contents(self, label: str, item: Any, kind: type) -> None:
        if issubclass(kind, _CONTAINERS):
            self._visit_container(label, item)
        elif issubclass(kind, tuple | frozenset):
            self._follow(label, item)
        elif issubclass(kind, Tensor):
            self._visit_tensor(label, item)
        elif issubclass(kind, np.ndarray):
            self._visit_array(label, np.asarray(item))
        elif issubclass(kind, bytearray | array.array | memoryview | ctypes.Array):
            self._probe(label, lambda: zlib.crc32(item))
        elif kind.__module__ == "ctypes" and hasattr(kind, "value"):
            self._probe(label, lambda: bytes(item))
        elif issubclass(kind, MethodType | BuiltinMethodType | MethodWrapperType):
            self._follow(label, [item.__self__, getattr(item, "__func__", None)])
        elif kind is CellType:
            self._watch(label, lambda: [item.cell_contents] if item != CellType() else [])
        elif kind is threading.local:
            self._follow(label, [item.__dict__])
        elif kind is weakref.ref:
            self._watch(label, lambda: [item()])
        elif kind is ContextVar:
            self._watch(label, lambda: [item.get(None)])
        elif hasattr(kind, "cache_info"):  # a function with `functools.cache`
            self._probe(label, lambda: item.cache_info().misses)
        elif hasattr(kind, "total_changes"):  # a connection to SQLite
            self._probe(label, lambda: item.total_changes)
        elif issubclass(kind, Iterator) and kind.__module__ in ("builtins", "itertools"):
            raise Unwatchable(unwatchable(f"an iterator in {label}"))

    def _visit_container(self, label: str, item: Any) -> None:
        kind = type(item)
        is_plain = kind in _CONTAINERS
        if is_plain and (len(item) > MAX_EXACT_ITEMS or len(self._exact) > MAX_EXACT_CONTAINERS):
            self._containers.append(item)
            self._copies.append(item.copy())
            self._labels.append(label)
            self._follow(label, item.values() if kind is dict else item)
        else:
            base = next(each for each in _CONTAINERS if issubclass(kind, each))
            self._watch(label, functools.partial(_items, base, item))

    def _visit_attributes(self, label: str, item: Any, kind: type) -> None:
        self._pending.append((label, kind))
        if slots := _slots(kind):
            self._watch(label, lambda: [_slot_value(slot, item) for slot in slots])
        try:
            attributes = object.__getattribute__(item, "__dict__")
        except AttributeError:
            return
        if len(attributes) > MAX_EXACT_ITEMS or len(self._exact) > MAX_EXACT_CONTAINERS:
            self._pending.append((label, attributes))
            return
        self._probe(f"an attribute of `{kind.__name__}`", attributes.__len__)
        for name in list(attributes):
            self._watch(f"`{kind.__name__}.{name}`", functools.partial(_variable, attributes, name))

    def _visit_code(self, label: str, item: Any) -> None:
        if isinstance(item, FunctionType):
            # A library's decorator may wrap a user's function.
            self._follow(label, item.__closure__ or ())
            if is_user_namespace(item.__globals__):
                self.definitions[id(item)] = item
                self.namespaces[id(item.__globals__)] = item.__globals__
                self._follow(label, [item.__defaults__, item.__kwdefaults__, vars(item)])
        elif isinstance(item, ModuleType):
            if is_user_namespace(vars(item)):
                self.namespaces[id(vars(item))] = vars(item)
                self._probe(label, vars(item).__len__)
        elif is_user_module(item.__module__):
            self.definitions[id(item)] = item
            self._follow(label, item.__bases__)
            label = f"a class attribute of `{item.__name__}`"
            self._watch(label, lambda: [*class_members(item).values()])

    def _visit_table(self, label: str, table: object) -> None:
        # Some columns are pickled from their own memory, and others from a new copy each time.
        first, second = describe(table)[1], describe(table)[1]
        own = {each.ctypes.data for each in first} & {each.ctypes.data for each in second}
        for values in first:
            if values.ctypes.data in own:
                self._visit_array(label, values)
        self._probe(label, functools.partial(_table_state, table, own))

    def _visit_tensor(self, label: str, tensor: Tensor) -> None:
        if not tensor.is_cpu:
            raise Unwatchable(unwatchable(f"a tensor on an accelerator in {label}"))
        if tensor.layout != torch.strided or tensor.is_nested:
            raise Unwatchable(unwatchable(f"a sparse or nested tensor in {label}"))
        self._tensors.append(tensor)
        if address := tensor.data_ptr():
            self._ranges[address, address + span_bytes(tensor)] = label

    def _visit_array(self, label: str, values: np.ndarray[Any, Any]) -> None:
        if values.dtype == object:
            self._follow(label, values.ravel().tolist())
        if values.size:
            steps = [(size - 1) * s for size, s in zip(values.shape, values.strides, strict=True)]
            start = values.ctypes.data + sum(step for step in steps if step < 0)
            self._ranges[start, start + sum(map(abs, steps)) + values.itemsize] = label
            self._owners.append(values)


def generator_state(generator: Any) -> object:
    """Return the state of a random generator as a value that `==` can compare."""
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy().tobytes()
    if isinstance(generator, random.Random):
        return generator.getstate()
    pickled, arrays = describe(generator)
    return pickled, [each.tobytes() for each in arrays]


def global_random_state() -> list[object]:
    """Return the states of the global generators of torch, NumPy and `random`."""
    return [*map(generator_state, _global_generators())]


def _global_generators() -> list[Any]:
    methods: list[Any] = [np.random.get_state, random.getstate]
    return [torch.default_generator, *(method.__self__ for method in methods)]


def _settings() -> object:
    autocast = torch.is_autocast_enabled("cpu") and torch.get_autocast_dtype("cpu")
    return torch.get_default_dtype(), autocast, os.getcwd(), dict(os.environ)


def _addresses(tensors: list[Tensor]) -> list[int]:
    return [*map(Tensor.data_ptr, tensors)]


def _table_state(table: object, watched: set[int]) -> object:
    pickled, arrays = describe(table)
    return pickled, [
        a.ctypes.data if a.ctypes.data in watched else zlib.crc32(a.data) for a in arrays
    ]


def _are_identical(now: Collection[Any], before: list[Any]) -> bool:
    if len(now) != len(before):
        return False
    return all(map(operator.is_, now, before)) or all(map(_is_same_atom, now, before))


def _is_same_atom(now: object, before: object) -> bool:
    return now is before or (type(now) is type(before) and type(now) in _ATOMS and now == before)


def _variable(namespace: Namespace, name: str) -> list[Any]:
    return [namespace.get(name, _MISSING)]


def _items(base: Any, container: Any) -> list[Any]:
    """Return the elements, or the keys and values, without calling the methods of a subclass."""
    values = dict.values(container) if base is dict else ()
    return [*base.__iter__(container), *values]


@functools.cache
def _slots(kind: type) -> list[MemberDescriptorType]:
    """Return the attributes that a type stores outside of `__dict__`, including those in C."""
    members = (each for base in kind.__mro__ for each in vars(base).items())
    found = [(name, each) for name, each in members if isinstance(each, MemberDescriptorType)]
    return [each for name, each in found if name not in ("__dict__", "__weakref__")]


def _slot_value(slot: MemberDescriptorType, item: object) -> object:
    try:
        return slot.__get__(item)
    except AttributeError:
        return _MISSING
