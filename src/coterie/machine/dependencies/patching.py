"""Replaces a function of another library for the whole process."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import BuiltinFunctionType, ModuleType
from typing import Any


@contextmanager
def patched(
    owner: Any, name: str, replacement: Callable[..., Any], *other_owners: Any
) -> Iterator[None]:
    """Replace a function or method with `replacement(original, *args)` within the block."""
    original = getattr(owner, name)
    # A native method that is read from its class no longer binds.
    stored = vars(owner).get(name, original) if isinstance(owner, type) else original
    is_active = True

    @functools.wraps(original)
    def call(*args: Any, **options: Any) -> Any:
        if is_active:
            return replacement(original, *args, **options)
        return original(*args, **options)

    unwrapped = getattr(original, "__wrapped__", original)  # A queued job wraps `open` first.
    is_builtin = isinstance(owner, ModuleType) and isinstance(unwrapped, BuiltinFunctionType)
    wrapper = _Builtin(call, owner, name) if is_builtin else call
    for each in (owner, *other_owners):
        setattr(each, name, wrapper)
    try:
        yield
    finally:
        is_active = False  # The script may have imported or wrapped the replacement.
        for each in (owner, *other_owners):
            if getattr(each, name, None) is wrapper:  # The interpreter may be shutting down.
                setattr(each, name, stored if each is owner else original)


class _Builtin:
    """Stands in for a built-in function, which is pickled by name and does not bind as a method."""

    def __init__(self, call: Callable[..., Any], module: ModuleType, name: str) -> None:
        functools.update_wrapper(self, call)
        self._call = call
        self._name = name
        self.__module__ = module.__name__

    def __call__(self, /, *args: Any, **options: Any) -> Any:
        return self._call(*args, **options)

    def __reduce__(self) -> str:
        return self._name
