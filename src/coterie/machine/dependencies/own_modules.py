"""Makes `import yaml` in the user's code find the project's own `yaml.py`, as plain Python does.

Coterie has imported many standard and installed modules before that code runs, and they would
otherwise win.
"""

from __future__ import annotations

import builtins
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any

from coterie.errors import JobError
from coterie.machine.dependencies.patching import patched
from coterie.machine.dependencies.user_modules import is_user_module

_PREFERRED: dict[Path, ExitStack] = {}


def prefer_own_modules(folder: Path) -> None:
    """From now on, let the `import` statements of a folder's code find its modules first.

    The effect lasts, because a function of a job may import a module at any time.
    """
    if folder not in _PREFERRED and _hidden_modules(folder):
        _PREFERRED[folder] = ExitStack()
        _PREFERRED[folder].enter_context(importing_own_modules(folder, includes_main=False))


@contextmanager
def importing_own_modules(folder: Path, includes_main: bool = True) -> Iterator[None]:
    """Within the block, the user's `import` statements find the modules of a folder first."""
    if not (hidden := _hidden_modules(folder)):
        yield
        return
    modules: dict[str, ModuleType] = {}  # These must not replace the entries of `sys.modules`.

    def is_users(module_globals: Mapping[str, Any]) -> bool:
        if module_globals.get("__name__") == "__main__":
            return includes_main
        is_from_own = any(module_globals is vars(each) for each in modules.values())
        return is_from_own or _is_in_folder(module_globals, folder)

    def import_own(
        plain_import: Any,
        name: str,
        globals: Any = None,
        locals: Any = None,
        fromlist: Any = (),
        level: int = 0,
    ) -> Any:
        spec = None if level else hidden.get(name.partition(".")[0])
        if spec is None or not is_users(globals or {}):
            return plain_import(name, globals, locals, fromlist, level)
        if "." in name or spec.submodule_search_locations is not None or spec.loader is None:
            raise JobError(
                f"{spec.origin} has the name of a standard or installed module that Coterie "
                f"has already imported, so your code cannot import `{name}`. Rename it."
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
    """Return the folder's modules whose names belong to a library that is already imported."""
    hidden = {}
    for name, module in sys.modules.copy().items():
        if "." in name or name in ("coterie", "__main__"):
            continue
        own = PathFinder.find_spec(name, [str(folder)])
        if own is None or own.origin is None or is_user_module(name):
            continue
        loaded = getattr(module, "__spec__", None)
        if loaded is None or not loaded.has_location:  # It also wins under plain Python.
            continue
        if Path(own.origin).resolve() != Path(loaded.origin).resolve():
            hidden[name] = own
    return hidden


def _is_in_folder(module_globals: Mapping[str, Any], folder: Path) -> bool:
    is_inside = Path(module_globals.get("__file__") or "").is_relative_to(folder)
    return is_inside and is_user_module(module_globals.get("__name__"))
