"""Supports `frozendict` and lazy imports in users' code. Both are new in Python 3.15."""

from __future__ import annotations

import builtins
import functools
import types
from typing import Any

# `frozendict` is no subclass of `dict`.
FROZEN_DICTS: tuple[type[Any], ...] = tuple(filter(None, [getattr(builtins, "frozendict", None)]))
_LAZY_IMPORT = getattr(types, "LazyImportType", None)


def resolve_lazy_imports(namespace: dict[str, Any]) -> None:
    """Carry out a module's lazy imports, except those that fail.

    Otherwise, the first use of such a name would look like a change that training has made.
    """
    for name, value in [*namespace.items()] if _LAZY_IMPORT else ():
        if type(value) is _LAZY_IMPORT:
            namespace[name] = _resolved(value)


@functools.cache
def _resolved(lazy: Any) -> Any:
    try:
        return lazy.resolve()
    except Exception:  # The script gets this error if it ever uses the name.
        return lazy
