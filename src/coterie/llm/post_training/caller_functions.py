"""Names the rewards and tools that a Python program passes, and keeps those without an import path.

A job names such a function `this.process:NAME`. It is never copied to another process.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

from coterie.config.named_code import THIS_PROCESS
from coterie.errors import JobError
from coterie.machine.processes.python_command import code_command

_FIND_PACKAGE = (
    "import importlib.util, os, sys; sys.path.append(os.getcwd()); "
    "print(ascii(importlib.util.find_spec(sys.argv[1]).origin))"
)

_OFFERED = ContextVar[Mapping[str, Callable[..., Any]]]("offered")


@contextmanager
def offering(rewards: Any, tools: Any = None) -> Iterator[tuple[list[str], list[str]]]:
    """Yield the job's names for rewards and tools, which remain valid until the block ends.

    Each argument is a name, a callable, a list of these, or None.
    """
    found: dict[str, Callable[..., Any]] = {}

    def name_of(function: Any, is_tool: bool) -> str:
        if isinstance(function, str):
            return function
        if not callable(function):
            raise JobError(
                f"{function!r:.60} is neither a function nor the name of one. Pass the reward or "
                "tool itself, without calling it."
            )
        if path := _import_path(function):
            return path
        name = f"{THIS_PROCESS}:{_own_name(function)}"
        if is_tool and name in found:
            raise JobError("Two tools have the same name. Rename or remove one of them.")
        name = numbered(name, found)
        found[name] = function
        return name

    tool_names = [name_of(each, True) for each in _listed(tools)]  # The model sees these names.
    reward_names = [name_of(each, False) for each in _listed(rewards)]
    token = _OFFERED.set(found)
    try:
        yield reward_names, tool_names
    finally:
        _OFFERED.reset(token)


def offered(name: str) -> Callable[..., Any]:
    """Return the function `this.process:NAME`, or raise JobError if this process lacks it."""
    if (found := _OFFERED.get({}).get(name)) is not None:
        return found
    raise JobError(
        f"The function `{name.partition(':')[2]}` existed only in the Python program that passed "
        "it to coterie.finetune, so a command can neither run nor queue it. Pass it from Python "
        f"again, or move it into a file and replace {name} with FILE.py:NAME."
    )


def numbered(name: str, taken: Iterable[str]) -> str:
    """Return a name, with a number if it is taken.

    >>> numbered("a", []), numbered("a", ["a", "a_2"])
    ('a', 'a_3')
    """
    known = {*taken}
    candidates = (name, *(f"{name}_{number + 2}" for number in range(len(known))))
    return next(each for each in candidates if each not in known)


def _listed(given: Any) -> Sequence[Any]:
    return () if given is None else given if isinstance(given, list | tuple) else [given]


def _import_path(function: object) -> str:
    """Return the name by which another process can load a function, or "" if it has none."""
    module = sys.modules.get(getattr(function, "__module__", ""))
    name = getattr(function, "__name__", "")
    file = getattr(module, "__file__", None)
    if not module or not file or module.__name__ == "__main__":
        return ""
    if vars(module).get(name) is not function:
        return ""
    if not module.__package__ and file.endswith(".py"):
        return f"{file}:{name}" if os.path.isfile(file) else ""
    package = module.__name__.partition(".")[0]
    return f"{module.__name__}:{name}" if _is_found_by_others(package) else ""


def _is_found_by_others(package: str) -> bool:
    """Ask a new interpreter for a package, because this one may have extended `sys.path`."""
    command = code_command(_FIND_PACKAGE, package)
    found = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True).stdout
    own = getattr(sys.modules.get(package), "__file__", None)
    return found.strip().decode(errors="replace") == ascii(own)


def _own_name(function: object) -> str:
    while isinstance(function, partial) and not hasattr(function, "__name__"):
        function = function.func
    name = re.sub(r"\W", "", str(getattr(function, "__name__", type(function).__name__)))
    return name if name.isidentifier() else "function"
