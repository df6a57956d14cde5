"""Observes which module-level variables of the user's code a dataset reads or assigns.

Most of these variables have nothing to do with the dataset, and some change in every step.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from types import ModuleType
from typing import Any

from coterie.machine.dependencies.user_modules import is_user_module

Namespace = dict[str, Any]
Variable = tuple[int, str]  # the address of a namespace, which a fork keeps, and a name in it


def user_namespaces() -> list[Namespace]:
    """Return the namespaces of the user's modules."""
    modules = [each for each in sys.modules.copy().values() if type(each) is ModuleType]
    return [vars(each) for each in modules if is_user_namespace(vars(each))]


def is_user_namespace(namespace: Namespace) -> bool:
    """Return whether the user wrote a module, which namespace packages do not reveal by name."""
    path = str(namespace.get("__file__"))
    is_installed = "site-packages" in path or "dist-packages" in path
    return not is_installed and is_user_module(namespace.get("__name__"))


class VariableUses:
    """Records every use of these namespaces' variables, which makes those uses slower.

    >>> namespace = {"scale": 2, "step": 0}
    >>> uses = VariableUses([namespace], known=set())
    >>> namespace["scale"], [name for _, name in uses.found]
    (2, ['scale'])
    """

    def __init__(self, namespaces: Iterable[Namespace], known: set[Variable]) -> None:
        self.found: set[Variable] = set()
        self._namespaces = list(namespaces)
        for namespace in self._namespaces:
            for name, value in list(namespace.items()):
                variable = (id(namespace), name)
                if variable not in known and _may_matter(name, value):
                    observed = _ObservedName(variable, self.found)
                    namespace[observed] = namespace.pop(name)

    def close(self) -> None:
        """Give the variables their plain names again."""
        for namespace in self._namespaces:
            for observed in [name for name in namespace if type(name) is _ObservedName]:
                name = sys.intern(observed._variable[1])
                namespace[name] = namespace.pop(observed)


def _may_matter(name: object, value: object) -> bool:
    if type(name) is not str or name.startswith("__"):
        return False
    return type(value) is not ModuleType or is_user_namespace(vars(value))


class _ObservedName(str):
    """A key that notices when a dictionary looks it up."""

    __slots__ = ("_found", "_variable")
    _variable: Variable
    _found: set[Variable]

    def __new__(cls, variable: Variable, found: set[Variable]) -> _ObservedName:
        name = super().__new__(cls, variable[1])
        name._variable = variable
        name._found = found
        return name

    def __eq__(self, other: object) -> bool:
        self._found.add(self._variable)
        return self._variable[1] == other

    __hash__ = str.__hash__  # No other thread can run between the removal and the return of a key.
