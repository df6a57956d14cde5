"""Gives the user's code its own `secrets.py`, as plain Python does, and libraries the standard one.

Coterie has imported many standard modules before that code runs, and they would otherwise win.
"""

from __future__ import annotations

import builtins
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any

from coterie.errors import JobError
from coterie.machine.dependencies.patching import patched
from coterie.machine.dependencies.user_modules import is_user_module


@contextmanager
def importing_own_modules(folder: Path) -> Iterator[None]:
    """Within the block, the user's `import` statements find the modules of a folder first."""
    if not (hidden := _hidden_modules(folder)):
        yield
        return
    modules: dict[str, ModuleType] = {}  # These must not replace the entries of `sys.modules`.

    def import_own(
        plain_import: Any,
        name: str,
        globals: Any = None,
        locals: Any = None,
        fromlist: Any = (),
        level: int = 0,
    ) -> Any:
        spec = None if level else hidden.get(name.partition(".")[0])
        is_from_own = any(globals is vars(each) for each in modules.values())
        if spec is None or not (is_from_own or _is_users(globals or {}, folder)):
            return plain_import(name, globals, locals, fromlist, level)
        if "." in name or spec.submodule_search_locations is not None or spec.loader is None:
            raise JobError(
                f"{spec.origin} has the name of a standard module that Coterie has already "
                f"imported, so your code cannot import `{name}`. Rename it."
            )
        if name not in modules:
            modules[name] = module_from_spec(spec)
            try:
                spec.loader.exec_module(modules[name])
            except BaseException:
                del modules[name]
                raise
        return modules[name]

    with patched(builtins, "__import__", import_own):
        yield


def _hidden_modules(folder: Path) -> dict[str, ModuleSpec]:
    """Return the modules in a folder in place of which this process has loaded standard ones."""
    hidden = {}
    for name in sys.stdlib_module_names.intersection(sys.modules):
        loaded = getattr(sys.modules[name], "__spec__", None)
        if loaded and loaded.has_location:  # Otherwise, it also wins under plain Python.
            own = PathFinder.find_spec(name, [str(folder)])
            if own and own.origin and own.origin != loaded.origin:
                hidden[name] = own
    return hidden


def _is_users(module_globals: Mapping[str, Any], folder: Path) -> bool:
    name = module_globals.get("__name__")
    is_in_folder = Path(module_globals.get("__file__") or "").is_relative_to(folder)
    return name == "__main__" or (is_in_folder and is_user_module(name))
