"""Makes `import yaml` in the user's code find the project's own `yaml.py`, as plain Python does.

Coterie has imported many standard and installed modules before that code runs, and they would
otherwise win.
"""

from __future__ import annotations

import builtins
import functools
import importlib
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any

from coterie.errors import JobError
from coterie.machine.dependencies.hidden_modules import (
    hidden_spec,
    hides_modules,
    is_loaded_by,
    library_of,
    sharing_name,
)
from coterie.machine.dependencies.patching import patched
from coterie.machine.dependencies.user_modules import is_library_path, is_user_module

_PREFERRED: dict[Path, _OwnModules] = {}
_WATCHING: list[_OwnModules] = []  # the projects that have a hidden module


@contextmanager
def importing_own_modules(folder: Path) -> Iterator[None]:
    """Within the block, a script finds the modules of its folder, and of those that it adds."""
    with closing(_OwnModules(folder, includes_main=True)) as own, own.following_path():
        yield


@contextmanager
def preferring_own_modules(folder: Path) -> Iterator[None]:
    """Let a folder's code find its modules first, and those of folders that the block adds.

    The effect lasts, because a function of a job may import a module at any time.
    """
    own = _PREFERRED[folder] = _PREFERRED.get(folder) or _OwnModules(folder, includes_main=False)
    try:
        with own.following_path():
            yield
    finally:
        if own not in _WATCHING:  # Nothing is hidden, so later imports need no detour.
            _PREFERRED.pop(folder, None)
            own.close()


class _OwnModules:
    """Redirects the imports of a project's code until it is closed."""

    def __init__(self, folder: Path, includes_main: bool) -> None:
        self._folder = os.path.abspath(folder)
        self._includes_main = includes_main
        self._follows_path = False
        self._path = list(sys.path)
        self._library_imports: dict[tuple[str, ...], None] = {}
        # Each folder that the code has added to `sys.path` has the imports that came before it.
        self._added: dict[str, list[tuple[str, ...]]] = {}
        self._specs: dict[str, ModuleSpec | None] = {}
        self._modules: dict[str, ModuleType] = {}
        self._stack = ExitStack()
        self._stack.enter_context(patched(builtins, "__import__", self._import))

    def close(self) -> None:
        self._stack.close()

    @contextmanager
    def following_path(self) -> Iterator[None]:
        """Count the folders that the block adds to `sys.path` as part of the project."""
        self._notice_path()
        self._watch_lookups(self._folder)
        self._follows_path = True
        try:
            yield
        finally:
            self._notice_path()
            self._follows_path = False

    def _notice_path(self) -> None:
        if sys.path == self._path:
            return
        new = [each for each in sys.path if isinstance(each, str) and each not in self._path]
        self._path = list(sys.path)
        self._specs = {}
        for folder in new:
            if self._follows_path and not is_library_path(folder):
                self._added = {os.path.abspath(folder): [*self._library_imports]} | self._added
                self._watch_lookups(folder)

    def _watch_lookups(self, folder: str) -> None:
        """Also redirect `import_module` and pickle, if a library hides a module of the folder."""
        if self not in _WATCHING and hides_modules(folder):
            _watch_unpickling()
            _WATCHING.append(self)
            self._stack.callback(_WATCHING.remove, self)
            self._stack.enter_context(patched(importlib, "import_module", self._import_module))

    def _import(
        self,
        plain_import: Any,
        name: str,
        globals: Any = None,
        locals: Any = None,
        fromlist: Any = (),
        level: int = 0,
    ) -> Any:
        is_users = not level and self._is_users(globals or {})
        if is_users and (own := self._load(name)):
            return own
        module = plain_import(name, globals, locals, fromlist, level)
        if is_users and not is_user_module(name):
            self._library_imports[name, *(fromlist or ())] = None
        return library_of(module)

    def _import_module(self, plain_import: Any, name: str, package: str | None = None) -> Any:
        self.prepare_lookup(name)
        return plain_import(name, package)

    def prepare_lookup(self, name: str) -> None:
        """Load the module that a lookup by name might mean. Its caller may also be a library."""
        spec = self._spec(name.partition(".")[0])
        if spec is not None and ("." not in name or spec.submodule_search_locations is not None):
            self._load(name)

    def _is_users(self, module_globals: Mapping[str, Any]) -> bool:
        self._notice_path()
        name = module_globals.get("__name__", "")
        if name == "__main__":
            return self._includes_main
        if name in self._modules and module_globals is vars(self._modules[name]):
            return True
        file = module_globals.get("__file__") or ""
        return _is_inside(file, self._folder, *self._added) and is_user_module(name)

    def _load(self, name: str) -> ModuleType | None:
        """Return the project's module of this name, if a library's module hides it."""
        package = name.partition(".")[0]
        if (spec := self._spec(package)) is None:
            return None
        if name != package or spec.submodule_search_locations is not None or spec.loader is None:
            raise JobError(
                f"{spec.origin} has the name of a standard or installed module that Coterie "
                f"has already imported, so your code cannot import `{name}`. Rename it."
            )
        if name not in self._modules:
            with ExitStack() as undo:
                self._modules[name] = module = module_from_spec(spec)
                undo.callback(self._modules.pop, name)
                undo.enter_context(sharing_name(module))
                spec.loader.exec_module(module)
                self._stack.enter_context(undo.pop_all())
        return self._modules[name]

    def _spec(self, name: str) -> ModuleSpec | None:
        self._notice_path()
        if name in sys.modules and name not in self._specs:
            self._specs[name] = self._find_spec(name)
        return self._specs.get(name)

    def _find_spec(self, name: str) -> ModuleSpec | None:
        if name in self._modules:
            return self._modules[name].__spec__
        spec = hidden_spec(name, self._path) if self._added else None
        if spec is not None:
            origin = Path(os.path.abspath(spec.origin or ""))
            is_package = spec.submodule_search_locations is not None
            folder = str(origin.parents[is_package])
            if folder in self._added and folder != self._folder:
                return None if is_loaded_by(name, tuple(self._added[folder])) else spec
        return hidden_spec(name, [self._folder])


@functools.cache
def _is_inside(file: str, *folders: str) -> bool:
    return bool(file) and any(Path(os.path.abspath(file)).is_relative_to(f) for f in folders)


@functools.cache
def _watch_unpickling() -> None:
    """Load a project's module before pickle looks for a class or a function in it."""

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "pickle.find_class":
            for own in _WATCHING.copy():
                own.prepare_lookup(arguments[0])

    sys.addaudithook(audit)
