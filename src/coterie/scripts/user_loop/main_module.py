"""Runs a script as `__main__`, as `python SCRIPT` does."""

from __future__ import annotations

import multiprocessing  # noqa: F401  Its import sets `__mp_main__`, so that must come first.
import runpy
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from traceback import walk_tb
from types import ModuleType

from coterie.machine.dependencies.own_modules import importing_own_modules


def run_main(path: Path) -> None:
    """Run a script in this thread."""
    try:
        with importing_own_modules(path.absolute().parent), _as_main_of_workers():
            _keep_picklable(runpy.run_path(str(path), run_name="__main__"))
    except BaseException as end:
        for frame, _ in walk_tb(end.__traceback__):
            _keep_picklable(frame.f_globals)
        raise


@contextmanager
def _as_main_of_workers() -> Iterator[None]:
    """Find the script's classes in what a spawned worker returns. It calls them `__mp_main__.*`."""
    earlier = sys.modules["__mp_main__"]
    sys.modules["__mp_main__"] = alias = ModuleType("__mp_main__")
    vars(alias)["__getattr__"] = lambda name: getattr(sys.modules["__main__"], name)
    try:
        yield
    finally:
        sys.modules["__mp_main__"] = earlier


def _keep_picklable(script_globals: Mapping[str, object]) -> None:
    """Copy the script's classes to `__main__`, so that `torch.save(model)` works after it ends."""
    for name, value in [*script_globals.items()]:
        if issubclass(type(value), type) and value.__module__ == "__main__":
            setattr(sys.modules["__main__"], name, value)


@contextmanager
def as_main(path: Path, args: list[str]) -> Iterator[None]:
    """Set `sys.argv` and `sys.path` for a script, and restore them afterwards."""
    argv = sys.argv
    folders = list(sys.path)
    become_script(path, args)
    try:
        yield
    finally:
        sys.argv = argv
        sys.path[:] = folders


def become_script(path: Path, args: list[str]) -> None:
    """Set `sys.argv` and `sys.path` as `python SCRIPT` does."""
    sys.argv, sys.path[:] = [str(path), *args], dict.fromkeys([str(path.parent), *sys.path])
