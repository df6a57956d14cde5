"""Hashes a function with the code and values that it uses, so that a resume notices a change.

The hash may change although the function's results do not. It does not cover the files and
services that a function reads when it is called, or large arrays such as a model's weights.
"""

from __future__ import annotations

import dis
import hashlib
import math
import numbers
import re
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path, PurePath
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

MAX_DEPTH = 40
MAX_ARRAY_VALUES = 100_000
_STANDARD_LIBRARY = (sysconfig.get_path("stdlib"), str(Path(numbers.__file__).parent))
_PLAIN = (str, bytes, numbers.Number, PurePath, range, type(None))


def fingerprint(value: object) -> str:
    """Return a hash that is the same in each process, and does not depend on comments.

    >>> fingerprint(partial(round, ndigits=1)) == fingerprint(partial(round, ndigits=2))
    False
    """
    inner = value
    while isinstance(inner, partial):
        inner = inner.func
    return _Hasher(_package(getattr(inner, "__module__", None))).digest(value, 0)


class _Hasher:
    """Follows references into the user's own modules, and into the package of the function."""

    def __init__(self, package: str) -> None:
        self._package = package
        self._known: dict[int, tuple[object, str]] = {}  # The object keeps its id in use.

    def digest(self, value: Any, depth: int) -> str:
        if isinstance(value, _PLAIN):
            return hex(value) if isinstance(value, int) else ascii(value)
        if id(value) not in self._known and depth < MAX_DEPTH:
            self._known[id(value)] = value, "cycle"
            parts = []
            with suppress(Exception):  # The attributes of the user's objects may raise anything.
                for each in self._parts(value):
                    parts.append(self.digest(each, depth + 1))
            text = ",".join(sorted(parts) if isinstance(value, set | frozenset | dict) else parts)
            self._known[id(value)] = value, hashlib.sha256(text.encode()).hexdigest()
        return self._known.get(id(value), (None, "deep"))[1]

    def _parts(self, value: Any) -> Iterator[object]:
        yield type(value).__name__
        match value:
            case list() | tuple() | set() | frozenset():
                yield from value
            case dict():
                yield from value.items()
            case re.Pattern():
                yield from (value.pattern, int(value.flags))
            case CodeType():
                yield from (value.co_code, value.co_consts, value.co_names, value.co_varnames)
            case partial():
                yield from (value.func, value.args, value.keywords)
            case MethodType():
                yield from (value.__func__, value.__self__)
            case staticmethod() | classmethod() | property():
                yield value.fget if isinstance(value, property) else value.__func__
            case FunctionType():
                is_followed = self._is_followed(value.__module__)
                yield from self._code(value) if is_followed else (value.__name__,)
                yield from (value.__defaults__, value.__kwdefaults__)
                yield from (cell.cell_contents for cell in value.__closure__ or ())
            case type() if self._is_followed(value.__module__):
                yield from (value.__bases__, _without_special(vars(value)))
            case type() | ModuleType():
                yield value.__name__
            case SimpleNamespace():
                yield vars(value)
            case _ if self._is_followed(type(value).__module__):
                yield type(value)
                yield object.__getstate__(value)  # It includes slots.
            case _:
                yield from _settings_of(value)

    def _code(self, function: FunctionType) -> Iterator[object]:
        yield function.__code__
        named = [*_named(function.__code__)]
        folder = Path(function.__code__.co_filename).parent
        for operation, name in named:
            if operation == "LOAD_GLOBAL":
                yield (value := function.__globals__.get(name))
                if isinstance(value, ModuleType) and self._is_followed(value.__name__):
                    yield from (vars(value).get(each) for _, each in named)
            elif operation == "IMPORT_NAME":
                file = folder / f"{name.replace('.', '/')}.py"
                yield file.read_bytes() if file.is_file() else None

    def _is_followed(self, module: str | None) -> bool:
        file = getattr(sys.modules.get(module or ""), "__file__", None) or ""
        if module != "__main__" and "-packages" in file:
            return _package(module) == self._package
        return module not in sys.builtin_module_names and not file.startswith(_STANDARD_LIBRARY)


def _package(module: str | None) -> str:
    return (module or "").partition(".")[0]


def _named(code: CodeType) -> Iterator[tuple[str, str]]:
    """Yield each operation that refers to a global, an attribute or a module, with that name."""
    for each in dis.get_instructions(code):
        if each.opcode in dis.hasname:
            yield each.opname, each.argval
        elif isinstance(each.argval, CodeType):
            yield from _named(each.argval)


def _settings_of(value: Any) -> Iterator[object]:
    """Yield the parts of a library's object that are likely to be the same in each process."""
    yield from (getattr(value, name, None) for name in ("__name__", "__wrapped__"))
    attributes = getattr(value, "__dict__", {}).items()
    yield {k: v for k, v in attributes if isinstance(v, _PLAIN) and not k.startswith("_")}
    if hasattr(value, "tolist") and math.prod(value.shape) <= MAX_ARRAY_VALUES:
        yield value.tolist()


def _without_special(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out attributes such as `__module__`, but keep methods such as `__call__`."""
    items = attributes.items()
    return {k: v for k, v in items if not k.startswith("__") or isinstance(v, FunctionType)}
