"""Remembers the script's values that its model can change from inside a call.

A `forward` method or a hook may store features in a global dict, or append statistics to a list.
Such a call must see whole batches, and Coterie's own calls must leave nothing there.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from types import CellType, CodeType, FunctionType, MethodType
from typing import Any

from torch import nn

from coterie.machine.dependencies.torch_internals import global_user_hooks, user_hooks
from coterie.machine.dependencies.user_modules import class_members, is_user_module
from coterie.scripts.user_loop.state.recent_values import RecentValues
from coterie.scripts.user_loop.state.script_variables import ScriptVariables

UNSET = object()


class OuterValues:
    """The globals and closures that the user's code in a model names, and what they contain."""

    def __init__(self, model: nn.Module) -> None:
        self._globals: list[tuple[dict[str, Any], str, Any]] = []
        self._cells: list[tuple[CellType, Any]] = []
        self._functions: set[FunctionType] = set()
        hooks = [*global_user_hooks(), *(h for each in model.modules() for h in user_hooks(each))]
        for hook in hooks:
            self._add(getattr(hook, "func", hook))
        for cls in {base for each in model.modules() for base in type(each).__mro__}:
            if is_user_module(cls.__module__):
                for name, method in class_members(cls).items():
                    self._add(method if name != "__init__" else None)
        values = [*(each[-1] for each in self._globals), *(each[-1] for each in self._cells)]
        values += [getattr(hook, "__self__", hook) for hook in hooks]
        self._contents = RecentValues(ScriptVariables(None), lambda *_: False, values)

    @property
    def have_changed(self) -> bool:
        """Whether a name has another value, or a container has other items."""
        return (
            any(scope.get(name, UNSET) is not value for scope, name, value in self._globals)
            or any(cell.cell_contents is not value for cell, value in self._cells)
            or self._contents.have_changed
        )

    def restore(self) -> None:
        """Undo such changes."""
        for scope, name, value in self._globals:
            scope[name] = value
        for cell, value in self._cells:
            cell.cell_contents = value
        self._contents.restore()

    def _add(self, function: Any) -> None:
        """Remember what a function of the user names, also through the functions that it calls."""
        if isinstance(function, MethodType | staticmethod | classmethod):
            function = function.__func__
        if not isinstance(function, FunctionType) or function in self._functions:
            return
        if not is_user_module(function.__module__):
            return
        self._functions.add(function)
        self._add(getattr(function, "__wrapped__", None))
        scope = function.__globals__
        for name in scope.keys() & {*_names(function.__code__)}:
            self._globals.append((scope, name, scope[name]))
            self._add(scope[name])
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # The variable has no value yet.
                self._cells.append((cell, cell.cell_contents))
                self._add(cell.cell_contents)


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from _names(each)
