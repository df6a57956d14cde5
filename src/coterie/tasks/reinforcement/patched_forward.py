"""Replaces the `forward` of one module, which keeps its class, attributes and `state_dict`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch import nn


class Patch(partial[Any]):
    """A method that was added to one module. Copies of the module get a method of their own."""


def patch(module: nn.Module, name: str, function: Callable[..., Any], *args: Any) -> None:
    """Let `module.name(...)` call `function(module, *args, ...)`."""
    method = Patch(function, module, *args)
    vars(method)["__name__"] = name
    vars(module)[name] = method


def unpatch(module: nn.Module, name: str) -> Patch | None:
    """Remove and return the method that `patch` added to the module, if there is one."""
    found = vars(module).get(name)
    return vars(module).pop(name) if isinstance(found, Patch) else None


@contextmanager
def original_forward(module: nn.Module) -> Iterator[None]:
    """Within the block, the module computes what its class does."""
    method = unpatch(module, "forward")
    try:
        yield
    finally:
        if method is not None:
            vars(module)["forward"] = method
