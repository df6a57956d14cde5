"""Tells the user's own modules from those of Python and of installed packages."""

from __future__ import annotations

import functools
import sys
from itertools import takewhile
from pathlib import Path
from typing import Any

_LIBRARY_FOLDERS = frozenset({"site-packages", "dist-packages"})
# Pickling an instance adds `__slotnames__`. Annotations are cached on use, and their function
# refers to the whole namespace of the class.
_BOOKKEEPING = ("__slotnames__", "__annotations_cache__", "__annotate_func__")


@functools.cache
def is_user_module(module_name: str | None) -> bool:
    """Return whether a module is the user's, rather than Python's or an installed package's.

    >>> is_user_module("my_models"), is_user_module("torch.nn"), is_user_module("json")
    (True, False, False)
    """
    package = (module_name or "").partition(".")[0]
    if package in ("coterie", "torch") or package in sys.stdlib_module_names:
        return False
    return not is_library_path(getattr(sys.modules.get(package), "__file__", None) or "")


def class_members(kind: type) -> dict[str, Any]:
    """Return the attributes of a class, without those that Python keeps there for itself."""
    return {name: value for name, value in vars(kind).items() if name not in _BOOKKEEPING}


def is_library_path(path: str) -> bool:
    """Return whether a path lies among the installed packages."""
    return not _LIBRARY_FOLDERS.isdisjoint(Path(path).parts)


def path_before_libraries() -> list[str]:
    """Return the folders of the import path that precede the installed packages."""
    return list(takewhile(lambda folder: Path(folder).name not in _LIBRARY_FOLDERS, sys.path))
