"""Lets a trial copy of a model use the memory of the original's frozen weights.

Some models change frozen weights themselves, such as the moving average of a teacher. A trial is
therefore watched, and gets its own weights before the first such write.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

MIN_SHARED_BYTES = 1 << 16  # Smaller weights include the statistics that kernels update.
_OPERATORS = ("add", "sub", "mul", "truediv", "floordiv", "pow", "mod", "and", "or", "xor")
_WRITES = frozenset({"__setitem__", "numpy", "__array__", *(f"__i{op}__" for op in _OPERATORS)})

T = TypeVar("T")


def is_shareable(parameter: Tensor) -> bool:
    """Return whether a parameter is a large frozen matrix."""
    is_frozen = not (parameter.requires_grad or nn.parameter.is_lazy(parameter))
    return is_frozen and parameter.ndim > 1 and parameter.nbytes >= MIN_SHARED_BYTES


def copy_sharing_frozen(model: nn.Module) -> nn.Module:
    """Copy a model, except for the values of its large frozen weights.

    >>> model = nn.Linear(256, 256).requires_grad_(False)
    >>> copy_sharing_frozen(model).weight.is_set_to(model.weight)
    True
    """
    memo: dict[int, Any] = {}
    for each in filter(is_shareable, model.parameters()):
        if type(each) is nn.Parameter:
            memo[id(each)] = nn.Parameter(each.data, requires_grad=False)
            vars(memo[id(each)]).update(vars(each))
        else:  # Quantized weights keep their scales in attributes, which their layers refer to.
            memo |= {id(value): value for value in (each, *vars(each).values())}
    return copy.deepcopy(model, memo)


def share_frozen(model: nn.Module, original: nn.Module) -> None:
    """Give a newly built model the large frozen weights of another."""
    originals = dict(original.named_parameters())
    for name, each in model.named_parameters():
        other = originals.get(name)
        if other is None or not type(each) is type(other) is nn.Parameter or each is other:
            continue
        is_alike = is_shareable(each) and is_shareable(other)
        if is_alike and (each.shape, each.dtype) == (other.shape, other.dtype):
            each.data = other.data


class _WouldWrite(BaseException):
    """Ends a trial. It is no Exception, so that the model cannot catch it by accident."""


class SharedFrozen(TorchFunctionMode):
    """Keeps the trials of a copy from changing the weights that it shares with the original."""

    def __init__(self, model: nn.Module, original: nn.Module) -> None:
        super().__init__()
        own = {*original.parameters()}
        addresses = {_address(each) for each in own if is_shareable(each)} - {0}
        parameters = (each for each in model.parameters() if each not in own and is_shareable(each))
        self._shared = [each for each in parameters if _address(each) in addresses]
        self._addresses = set(map(_address, self._shared))

    def run(self, trial: Callable[[], T]) -> T:
        """Run a trial. If it is about to write to a shared weight, copy them and run it again."""
        if not self._shared:
            return trial()
        try:
            with self:
                return trial()
        except _WouldWrite:
            for each in self._shared:
                each.data = each.data.clone()
            self._shared = []
        return trial()

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        name = getattr(func, "__name__", "").partition(".")[0]
        kwargs = kwargs or {}
        is_in_place = (name.endswith("_") and not name.endswith("__")) or name in _WRITES
        if is_in_place or kwargs.get("inplace"):
            self._check([*args, *kwargs.values()][:1])
        if kwargs.get("max_norm") is not None:  # An embedding renormalises its rows.
            self._check(args)
        if "out" in kwargs:
            self._check([kwargs["out"]])
        return func(*args, **kwargs)

    def _check(self, targets: Sequence[Any]) -> None:
        for each in targets:
            if isinstance(each, list | tuple):
                self._check(each)
            elif isinstance(each, Tensor) and _address(each) in self._addresses:
                raise _WouldWrite


def _address(tensor: Tensor) -> int:
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    try:
        return tensor.untyped_storage().data_ptr() if is_plain else 0
    except RuntimeError:  # The tensors of `vmap` have no storage.
        return 0
