"""Finds the variables of a running script that hold training state, and assigns to them.

The search covers the script's own functions on the call stack, their global variables, and the
entries of dicts and of the script's own objects. Installed packages are left out.
"""

from __future__ import annotations

import functools
import os
import sys
import sysconfig
from argparse import Namespace
from collections.abc import Iterator, Mapping, MutableMapping
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FrameType, SimpleNamespace
from typing import Any

from coterie.machine.dependencies.newer_types import resolve_lazy_imports
from coterie.scripts.user_loop.state.carried_variables import (
    is_assigned,
    is_carried,
    is_live,
    is_renewed,
)
from coterie.scripts.user_loop.state.control_flow import loops_around, loops_of

MAX_DEPTH = 2  # as in `self.ema.shadow`
MAX_ENTRIES = 200  # a larger dict holds data
_RUNNERS = ("runpy", "coterie.scripts.user_loop.main_module")  # call the script
_PACKAGE_FOLDER = Path(__file__).parents[3]
_LIBRARY_FOLDERS = (Path(sysconfig.get_path("stdlib")), _PACKAGE_FOLDER)

Key = tuple[str, ...]  # the function or module, the variable, and any entries within it


@dataclass(frozen=True)
class Variable:
    """A name in a function, a module, a dict or an object."""

    owner: MutableMapping[str, Any]
    name: str
    frame: FrameType | None = None  # set if the owner holds this frame's local variables

    @property
    def value(self) -> Any:
        return self.owner.get(self.name)

    @property
    def is_loop_index(self) -> bool:
        """Whether a `for` statement sets this variable, so that assigning to it does not last."""
        if self.frame is None:
            return False
        code, offset = self.frame.f_code, self.frame.f_lasti
        return self.name in _loop_targets(code) or self.name in _running_targets(code, offset)

    def assign(self, value: Any) -> None:
        self.owner[self.name] = value


class ScriptVariables:
    """The variables that are visible from a frame of a script that is waiting."""

    def __init__(self, frame: FrameType | None) -> None:
        self.scopes: dict[str, tuple[MutableMapping[str, Any], FrameType | None]] = {}
        self.sites: dict[str, tuple[CodeType, int]] = {}  # where each function stands
        while frame is not None and frame.f_globals.get("__name__") not in _RUNNERS:
            code, module = frame.f_code, frame.f_globals.get("__name__", "")
            if is_own_frame(frame):
                resolve_lazy_imports(frame.f_globals)
                self.scopes.setdefault(module, (frame.f_globals, None))
                scope = module if code.co_name == "<module>" else f"{module}.{code.co_qualname}"
                # Within a comprehension, a module's `f_locals` has only the comprehension's names.
                owner = frame.f_globals if scope == module else frame.f_locals
                self.scopes[scope] = owner, frame
                self.sites[scope] = code, frame.f_lasti
            frame = frame.f_back

    def get(self, key: Key) -> Variable | None:
        """Return a variable, which may be unset, or None if its owner does not exist."""
        owner, frame = self.scopes.get(key[0], (None, None))
        for name in key[1:-1]:
            owner = _entries(owner.get(name)) if owner else None
            frame = None
        return None if owner is None else Variable(owner, key[-1], frame)

    def place(self) -> str:
        """Return where the script's running functions stand."""
        return " ".join(f"{name}:{at.f_lineno}" for name, (_, at) in self.scopes.items() if at)

    def search(self) -> Iterator[tuple[Key, Any]]:
        """Yield every variable's key and value."""
        for scope, (owner, _) in self.scopes.items():
            yield from _walk((scope,), owner)

    def is_live(self, scope: str, name: str) -> bool:
        """Return whether the script may still read a variable's present value."""
        return scope not in self.sites or is_live(*self.sites[scope], name)

    def is_kept(self, scope: str, name: str) -> bool:
        """Return whether a later step may read a variable's present value, unlike a batch's."""
        if scope not in self.sites:
            return True
        return is_live(*self.sites[scope], name) and not is_renewed(*self.sites[scope], name)

    def has_loop(self, scope: str) -> bool:
        """Return whether a function stands within a loop, or the scope is that of a module."""
        return scope not in self.sites or bool(loops_around(*self.sites[scope]))

    def lasting_numbers(self) -> Iterator[Key]:
        """Yield the numbers that the script's outermost loop updates from turn to turn."""
        for scope in [each for each in self.sites if self.has_loop(each)][-1:]:
            code, offset = self.sites[scope]
            loop = loops_around(code, offset)[0]
            for name, value in self.scopes[scope][0].items():
                is_updated = type(value) in (int, float) and is_assigned(code, loop, name)
                if is_updated and is_carried(code, loop.start, name):
                    yield scope, name

    def indices(self) -> dict[Key, int]:
        """Return the integer variables of the running `for` statements, the outermost first."""
        return {
            (scope, name): value
            for scope, site in reversed(self.sites.items())
            for name in _running_targets(*site)
            if (frame := self.scopes[scope][1]) and type(value := local_value(frame, name)) is int
        }


@functools.cache
def _running_targets(code: CodeType, offset: int) -> tuple[str, ...]:
    """Return the variables of the `for` statements whose bodies contain an offset."""
    loops = loops_around(code, offset)
    return tuple(name for each in loops if offset != each.start for name in each.targets)


def local_value(frame: FrameType, name: str) -> Any:
    """Return the value of a frame's variable or None, also within a module's comprehension."""
    is_module = frame.f_code.co_name == "<module>"
    return frame.f_locals.get(name, frame.f_globals.get(name) if is_module else None)


def _walk(key: Key, owner: Mapping[str, Any]) -> Iterator[tuple[Key, Any]]:
    for name, value in list(owner.items()):
        if isinstance(name, str) and not name.startswith("__"):
            yield (*key, name), value
            entries = _entries(value) if len(key) <= MAX_DEPTH else None
            if entries and len(entries) <= MAX_ENTRIES:
                yield from _walk((*key, name), entries)


def _entries(value: object) -> dict[str, Any] | None:
    kind = type(value)
    if type(value) is dict:
        return value
    is_own = is_own_module(kind.__module__)
    entries = getattr(value, "__dict__", None) if is_own or kind in _NAMESPACES else None
    return entries if isinstance(entries, dict) else None


_NAMESPACES = (SimpleNamespace, Namespace)


def is_own_frame(frame: FrameType) -> bool:
    """Return whether a frame runs the user's code rather than that of an installed package."""
    file = frame.f_code.co_filename
    is_main = frame.f_globals.get("__name__") == "__main__"
    return _is_own_file(file) or (is_main and not file.startswith(f"{_PACKAGE_FOLDER}{os.sep}"))


@functools.cache
def is_own_module(name: str) -> bool:
    """Return whether a module is the user's code rather than part of an installed package."""
    file = getattr(sys.modules.get(name), "__file__", None)
    return name == "__main__" or _is_own_file(file or "")


@functools.cache
def _is_own_file(name: str) -> bool:
    path = Path(name)
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    is_library = is_installed or any(map(path.is_relative_to, _LIBRARY_FOLDERS))
    return path.suffix == ".py" and not is_library


@functools.cache
def _loop_targets(code: CodeType) -> frozenset[str]:
    """Return the names that the `for` statements of some code assign to."""
    statements = (each for each in loops_of(code) if not each.is_comprehension)
    return frozenset(name for each in statements for name in each.targets)
