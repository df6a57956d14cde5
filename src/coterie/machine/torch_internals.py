"""Lets torch's optimizers work without torch's compiler, which takes as long to load as torch.

Their methods are wrapped in functions that import the compiler only to tell it what to leave alone.
Until somebody else has imported it, there is nobody to tell. These wrappers are private to torch,
and used in this module only; one that is not recognised stays, and loads the compiler.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any, cast

import torch
from torch.optim import Optimizer

COMPILER = "torch._dynamo"

Method = Callable[..., Any]


def defer_compiler() -> None:
    """Have the optimizers of `torch.optim` skip their wrappers while the compiler is not loaded."""
    for cls in vars(torch.optim).values():
        if inspect.isclass(cls) and issubclass(cls, Optimizer):
            for name, method in list(vars(cls).items()):
                if inspect.isfunction(method) and (plain := _without_compiler(method)):
                    setattr(cls, name, _until_loaded(plain, method))


def _without_compiler(method: Any) -> Method | None:
    """What a wrapper does beside calling the compiler; None for any other method."""
    match method.__globals__["__name__"], method.__code__.co_name:
        case "torch._compile", "inner":
            return cast("Method", method.__wrapped__)
        case "torch.optim.optimizer", "_use_grad":
            return functools.partial(_step, method.__wrapped__)
    return None


def _step(step: Method, optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> Any:
    with torch.set_grad_enabled(optimizer.defaults["differentiable"]):
        return step(optimizer, *args, **kwargs)


def _until_loaded(plain: Method, wrapped: Method) -> Method:
    @functools.wraps(wrapped)
    def method(*args: Any, **kwargs: Any) -> Any:
        return (wrapped if COMPILER in sys.modules else plain)(*args, **kwargs)

    return method
