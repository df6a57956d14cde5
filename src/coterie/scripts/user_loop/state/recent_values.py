"""Remembers a script's variables cheaply enough to do so in every step."""

from __future__ import annotations

import copy
import operator
from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import BuiltinFunctionType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

from torch import Tensor, nn
from torch.utils.data import Dataset

from coterie.scripts.user_loop.state.script_variables import ScriptVariables, is_own_module

MAX_DEPTH = 4
MAX_ITEMS = 1_000  # A longer list is taken to change only at its end, and a dict to hold data.
MAX_SEARCHED = 32  # items of a container that may hold further containers
_DICTS = (dict, OrderedDict, defaultdict, Counter)
_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))
_CODE = (ModuleType, FunctionType, BuiltinFunctionType, type)


class RecentValues:
    """Shallow copies of a script's variables, of its containers and of its single numbers.

    Larger tensors and the objects of libraries are not copied, so their changes cannot be undone.

    >>> losses = [0.5]
    >>> recent = RecentValues(ScriptVariables(None), lambda scope, name: True, [losses])
    >>> losses.append(0.4)
    >>> with recent.rewound():
    ...     losses
    [0.5]
    >>> losses
    [0.5, 0.4]
    """

    def __init__(
        self, script: ScriptVariables, is_wanted: Callable[[str, str], bool], others: Iterable[Any]
    ) -> None:
        self.variables = copy.copy(script)  # as they are now, also after their functions return
        self.variables.scopes = {}
        self._copies: dict[int, tuple[Any, Any]] = {}  # an object and its content, by address
        for scope, (owner, _) in script.scopes.items():
            values = {
                name: value
                for name, value in list(owner.items())
                if type(value) in _CODE or is_wanted(scope, name)
                if name[:2] != "__"
            }
            self.variables.scopes[scope] = values, None
            self._add(values.values(), MAX_DEPTH)
        self._add(others, MAX_DEPTH)

    def covers(self, value: object) -> bool:
        """Return whether `rewound` undoes the changes of an object's own items or attributes."""
        return id(value) in self._copies

    @property
    def have_changed(self) -> bool:
        """Whether an object has other contents than the remembered ones."""
        return any(not _is_same(_content(each), old) for each, old in self._copies.values())

    def restore(self) -> None:
        """Give the objects that have changed their remembered contents."""
        for each, content in self._copies.values():
            if not _is_same(_content(each), content):
                _refill(each, content)

    @contextmanager
    def rewound(self) -> Iterator[None]:
        """Give the objects their remembered contents within this block."""
        later = [(each, _content(each, is_whole=True)) for each, _ in self._copies.values()]
        try:
            for each, content in self._copies.values():
                _refill(each, content)
            yield
        finally:
            for each, content in later:
                _refill(each, content)

    def _add(self, values: Iterable[Any], depth: int) -> None:
        for value in values:
            cls = type(value)
            if cls in (int, float, str, bool, *_CODE) or id(value) in self._copies:
                continue
            items: Any = ()
            if cls is tuple:
                items = value
            elif (content := _content(value)) is not None:
                self._copies[id(value)] = value, content
                items = content.values() if type(content) is dict else content
                if isinstance(value, nn.Module):  # Searching all its layers would be slow.
                    items = [content[name] for name in content.keys() - _MODULE_ATTRIBUTES]
            if depth and cls is not Tensor and type(items) is not int:
                is_object = cls not in (*_DICTS, list, deque, set, tuple)
                if is_object or len(items) <= MAX_SEARCHED:
                    self._add(items, depth - 1)


def _content(value: Any, is_whole: bool = False) -> Any:
    """Return a shallow copy of an object's content, the length of a long list, or None."""
    cls = type(value)
    if cls is Tensor:
        is_number = value.numel() == 1 and not (value.requires_grad or value.is_inference())
        return value.clone() if is_number or is_whole else None
    if cls is list:
        return value[:] if is_whole or len(value) <= MAX_ITEMS else len(value)
    if cls in (deque, set, *_DICTS):
        if len(value) > MAX_ITEMS and not is_whole:
            return None
        return dict(value) if cls in _DICTS else list(value)
    if cls in (SimpleNamespace, Namespace) or is_own_module(cls.__module__):
        attributes = None if issubclass(cls, type | Dataset) else getattr(value, "__dict__", None)
        if type(attributes) is dict:
            return dict(attributes)
    return None


def _is_same(content: Any, other: Any) -> bool:
    """Compare two results of `_content`, and the items in them by identity."""
    if type(content) is not type(other):
        return False
    if type(content) is Tensor:
        return bool(content.shape == other.shape and content.isclose(other, 0, 0, True).all())
    if type(content) is dict:
        return content.keys() == other.keys() and all(v is other[k] for k, v in content.items())
    if type(content) is list:
        return len(content) == len(other) and all(map(operator.is_, content, other))
    return bool(content == other)


def _refill(value: Any, content: Any) -> None:
    if type(value) is Tensor:
        if value.shape == content.shape:
            value.data.copy_(content)
    elif type(content) is int:
        del value[content:]
    elif type(value) is list:
        value[:] = content
    elif type(value) in (deque, set):
        value.clear()
        (value.extend if type(value) is deque else value.update)(content)
    else:  # A loader's thread may read the dict meanwhile, so it must not be empty.
        owner = value if type(value) in _DICTS else vars(value)
        for key in owner.keys() - content.keys():
            del owner[key]
        for key, item in content.items():
            owner[key] = item
