"""Finds the collections that a dataset holds, such as arrays, tables and lists of records.

Single values are left out, because they may name a device, a time or a folder of one machine. They
affect all samples alike, so the comparison of a few samples covers them.
"""

from __future__ import annotations

import io
import os
import sqlite3
import sys
import zipfile
from array import array
from collections import UserDict, deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import PurePath
from types import FunctionType, MemberDescriptorType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
from torch import Tensor, nn

from coterie.machine.dependencies.user_modules import is_user_module

MAX_PARTS = 64  # A list of at most so many arrays, datasets or transforms has them as its parts.
MAX_SETTINGS = 256  # A larger dictionary is a collection, whatever its values are.
MAX_OBJECTS = 100_000
SEQUENCES = (list, tuple, deque)
MAPPINGS = (dict, UserDict)
TABLE_LIBRARIES = ("pandas", "pyarrow", "polars")
# Their objects can be indexed or iterated, but are not datasets with attributes that hold samples.
NO_DATASETS = (*TABLE_LIBRARIES, "h5py", "os", "tensorflow", "tqdm", "transformers")
_SCALARS = (str, bytes, int, float, PurePath, np.generic, type(None))


@dataclass
class Holdings:
    """The collections and the folders that some objects hold.

    An object with the attribute `compared_values` states in it what its samples are made from.

    >>> holdings = Holdings()
    >>> holdings.add("dataset", SimpleNamespace(labels=[0, 1], device="cpu"))
    >>> holdings.collections
    {'dataset.labels': [0, 1]}
    """

    collections: dict[str, Any] = field(default_factory=dict)
    folders: list[str] = field(default_factory=list)
    is_stated: bool = False  # whether any object has `compared_values`
    seen: dict[int, object] = field(default_factory=dict)

    def add(self, name: str, root: object) -> None:
        """Add what an object holds."""
        pending = deque([(name, root)])
        while pending and len(self.seen) < MAX_OBJECTS:
            name, value = pending.popleft()
            if issubclass(type(value), str | PurePath):
                self._add_folder(str(value))
            elif not issubclass(type(value), _SCALARS) and id(value) not in self.seen:
                self.seen[id(value)] = value
                pending.extend(self._visit(name, value))

    def _add_folder(self, path: str) -> None:
        with own_lookups():
            if path not in self.folders and os.path.isdir(path):
                self.folders.append(path)

    def _visit(self, name: str, value: Any) -> Iterable[tuple[str, object]]:
        kind = type(value)  # `isinstance` would make a lazy proxy load its object.
        if hasattr(kind, "compared_values"):
            self.is_stated = True
            return [(f"{name}.{key}", each) for key, each in value.compared_values.items()]
        if path := file_behind(value):
            self.collections[name] = [path]
        elif library_of(kind) == "datasets" and hasattr(kind, "cache_files") and _is_table(value):
            self.collections[name] = value.data.table  # Its other attributes name its machine.
            return ()
        elif issubclass(kind, SEQUENCES) and _are_parts(value):
            return [(f"{name}[{at}]", each) for at, each in enumerate(value)]
        elif issubclass(kind, MAPPINGS) and _are_settings(value):
            return [(f"{name}[{key!r}]", value[key]) for key in sorted(value)]
        elif is_array(kind) or issubclass(kind, (*SEQUENCES, *MAPPINGS, set, frozenset)):
            self.collections[name] = value
        attributes = _bound_values(value) | attributes_of(value)
        return [(f"{name}.{key}", each) for key, each in attributes.items()]


@contextmanager
def own_lookups() -> Iterator[None]:
    """Tell the observer of a workspace that it is Coterie, and not the job, that tries paths."""
    sys.audit("coterie.unwatched", True)
    try:
        yield
    finally:
        sys.audit("coterie.unwatched", False)


def library_of(kind: type) -> str:
    """Return the package that defines a type."""
    return str(kind.__module__).partition(".")[0]


def is_array(kind: type) -> bool:
    """Return whether a type is an array, a tensor or a table."""
    if library_of(kind) in TABLE_LIBRARIES:
        return hasattr(kind, "__len__") and (hasattr(kind, "to_numpy") or hasattr(kind, "schema"))
    return issubclass(kind, np.ndarray | Tensor | array | bytearray)


def attributes_of(value: object) -> dict[str, Any]:
    """Return the attributes of a dataset or of an object of the user, and none of other objects."""
    kind: Any = type(value)
    if not _holds_data(kind):
        return {}
    found = object.__getattribute__(value, "__dict__") if kind.__dictoffset__ else {}
    return {**found, **{name: getattr(value, name, None) for name in _slots(kind)}}


@cache
def _holds_data(kind: type) -> bool:
    """Other objects of libraries, such as loggers and tokenizers, have caches of their process."""
    if is_array(kind) or issubclass(kind, type | ModuleType | nn.Module | io.IOBase | UserDict):
        return False
    if is_user_module(kind.__module__) or library_of(kind) == "pycocotools":
        return True
    is_dataset = hasattr(kind, "__getitem__") or hasattr(kind, "__iter__")
    return kind is SimpleNamespace or (is_dataset and library_of(kind) not in NO_DATASETS)


@cache
def _slots(kind: type) -> list[str]:
    members = (
        each for base in kind.__mro__ if "__slots__" in vars(base) for each in vars(base).items()
    )
    return [name for name, each in members if type(each) is MemberDescriptorType]


def _bound_values(value: Any) -> dict[str, object]:
    """Return what a function has captured, or what the user's class of an object defines."""
    kind: Any = type(value)
    found: dict[str, object] = {}
    if kind is partial:
        found = {"func": value.func, "args": value.args, **value.keywords}
    elif kind is FunctionType and is_user_module(value.__module__):
        for number, cell in enumerate(value.__closure__ or ()):
            with suppress(ValueError):  # The variable has no value yet.
                found[f"closure[{number}]"] = cell.cell_contents
    elif _holds_data(kind):
        for base in reversed(kind.__mro__):
            own = vars(base).items() if is_user_module(base.__module__) else ()
            found |= {n: each for n, each in own if not n.startswith("__") or n == "__getitem__"}
    return found


def file_behind(value: Any) -> str:
    """Return the file from which an open handle or a memory map reads, or ""."""
    kind = type(value)
    path = None
    if issubclass(kind, np.memmap | zipfile.ZipFile) and value.mode == "r":
        path = value.filename
    elif issubclass(kind, io.IOBase) and not value.closed and not value.writable():
        path = getattr(value, "name", None)
    elif issubclass(kind, sqlite3.Connection):
        with suppress(sqlite3.ProgrammingError):  # It is closed, or belongs to another thread.
            path = [*value.execute("PRAGMA database_list").fetchone()][-1]
    elif library_of(kind) == "h5py" and hasattr(kind, "file") and value.id.valid:
        path = value.file.filename
    return str(path) if isinstance(path, str | PurePath) else ""


def _is_table(dataset: Any) -> bool:
    return not isinstance(dataset, dict)  # A `DatasetDict` holds several.


def _are_parts(items: Any) -> bool:
    def is_part(kind: type) -> bool:
        is_plain = issubclass(kind, (*_SCALARS, *SEQUENCES, *MAPPINGS))
        return not is_plain and (hasattr(kind, "__getitem__") or "__call__" in dir(kind))

    return len(items) <= MAX_PARTS and all(is_part(type(each)) for each in items)


def _are_settings(mapping: Mapping[Any, Any]) -> bool:
    """Return whether a mapping holds named objects, rather than one kind of value for each key."""
    if len(mapping) > MAX_SETTINGS or not all(type(key) is str for key in mapping):
        return False
    kinds = set(map(type, mapping.values()))
    return len(kinds) > 1 or not any(issubclass(kind, (*_SCALARS, dict)) for kind in kinds)
