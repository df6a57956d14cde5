"""Finds a project's modules whose names belong to loaded libraries, and lets both share a name."""

from __future__ import annotations

import functools
import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

from coterie.machine.dependencies.user_modules import is_user_module
from coterie.machine.processes.python_command import code_command

_REPLAY = """
import contextlib, json, sys
wanted, imports = json.load(sys.stdin)
for name, *fromlist in imports:
    with contextlib.suppress(Exception):
        __import__(name, fromlist=fromlist)
sys.exit(wanted not in sys.modules)
"""


def hidden_spec(name: str, folders: Sequence[str]) -> ModuleSpec | None:
    """Return the first module of this name in the folders, if a loaded library hides it."""
    if "." in name or name in ("coterie", "__main__"):
        return None
    own = PathFinder.find_spec(name, [*folders])
    if own is None or own.origin is None or is_user_module(name):
        return None
    loaded = getattr(sys.modules.get(name), "__spec__", None)
    if loaded is None or not loaded.has_location:  # It also wins under plain Python.
        return None
    return None if Path(own.origin).resolve() == Path(loaded.origin).resolve() else own


def hides_modules(folder: str) -> bool:
    """Return whether a loaded library hides one of the folder's modules."""
    return any(hidden_spec(name, [folder]) for name in sys.modules.copy())


@functools.cache
def is_loaded_by(name: str, imports: tuple[tuple[str, ...], ...]) -> bool:
    """Return whether a new Python process has loaded a module after these imports.

    Each import consists of a module's name and the names that are imported from it.
    """
    request = json.dumps([name, imports]).encode()
    return subprocess.run(code_command(_REPLAY), input=request, capture_output=True).returncode == 0


class _SharedName(ModuleType):
    """Has the attributes of a project's module, and otherwise those of the library's module."""

    def __init__(self, own: ModuleType, library: ModuleType) -> None:
        super().__init__(own.__name__)
        object.__setattr__(self, "modules", (own, library))

    def __getattribute__(self, name: str) -> Any:
        own, library = _modules_of(self)
        if name == "__dict__":  # Annotations are evaluated in it.
            return vars(library) | vars(own)
        if name in vars(own) and not name.startswith("__"):
            return vars(own)[name]
        return getattr(library, name)

    def __setattr__(self, name: str, value: object) -> None:
        own, library = _modules_of(self)
        is_submodule = isinstance(value, ModuleType)  # Python sets it when the library imports it.
        setattr(own if name in vars(own) and not is_submodule else library, name, value)


def _modules_of(shared: _SharedName) -> Any:
    return object.__getattribute__(shared, "modules")


@contextmanager
def sharing_name(own: ModuleType) -> Iterator[None]:
    """Within the block, lookups in `sys.modules`, such as pickle's, find the objects of `own`."""
    name = own.__name__
    library = sys.modules[name]
    sys.modules[name] = shared = _SharedName(own, library)
    try:
        yield
    finally:
        if sys.modules.get(name) is shared:
            sys.modules[name] = library


def library_of(module: Any) -> Any:
    """Return the library's module for an entry of `sys.modules`."""
    while type(module) is _SharedName:
        module = _modules_of(module)[1]
    return module
