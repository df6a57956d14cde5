"""Describes the variables of a script with shared batches, except for what its worker restores."""

from __future__ import annotations

import functools
import gc
import io
import logging
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sized
from dataclasses import replace
from types import FunctionType, GeneratorType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn, optim
from torch.utils.data import DataLoader, Dataset, Sampler

from coterie.scripts.ranks.restore.assign import Assignment
from coterie.scripts.ranks.restore.capture import (
    MAX_NODES,
    SCALARS,
    SEPARATOR,
    Capture,
    SizeLimits,
    State,
    child,
    digest_of,
    identity,
    is_foreign_wrapper,
    sampled_digest,
)
from coterie.scripts.user_loop.state.script_variables import is_own_module

MAX_HASHED_BYTES = 1 << 20  # A larger tensor is identified by its sum and some of its values.
MAX_SEARCHED = 2_000  # objects that a library's object refers to
_FRAMEWORKS = ("accelerate.", "keras.", "lightning.", "pytorch_lightning.", "transformers.", "trl.")
_OUTPUTS = (io.IOBase, logging.Logger, socket.socket, threading.Thread, type(threading.RLock()))
_CODE = (type, ModuleType, FunctionType)


class ScriptCapture(Capture):
    """A capture in which the trained weights are only named, because the worker has their values.

    `weights` holds them by path. The objects whose addresses are in `others` are left out.
    """

    def __init__(
        self,
        roots: Mapping[str, Any],
        start: State | None,
        weights: Mapping[str, Tensor],
        others: set[int],
        num_objects: float = SizeLimits.num_objects,
    ) -> None:
        super().__init__({}, start, self._is_restored_elsewhere)
        self.weights = weights
        self._others = others
        self._skipped: set[str] = set()
        self._datasets: tuple[str, ...] = ()
        self._paths.update({identity(each): path for path, each in weights.items()})
        self._weight_ids = set(map(id, weights.values()))
        largest = max([SizeLimits.tensor_bytes, *(each.nbytes for each in weights.values())])
        for name, root in roots.items():
            self._add(name, root, SizeLimits(num_objects, tensor_bytes=largest))

    def _is_restored_elsewhere(self, value: Any) -> bool:
        cls = type(value)
        if id(value) in self._others or issubclass(cls, DataLoader | Sampler | MethodType):
            return True
        if issubclass(cls, optim.lr_scheduler.LRScheduler):
            return self._is_restored_elsewhere(value.optimizer)
        if issubclass(cls, optim.Optimizer):
            trained = (id(each) for group in value.param_groups for each in group["params"])
            return not self._weight_ids.isdisjoint(trained)
        if issubclass(cls, nn.Module | Mapping):
            return any(each.__module__.startswith("keras.") for each in cls.__mro__)
        return str(cls.__module__).startswith(_FRAMEWORKS)

    def _describe(self, path: str, value: Any, limits: SizeLimits) -> tuple[str, Any]:
        cls = type(value)
        is_sample = cls not in SCALARS and not is_own_module(cls.__module__)
        if is_sample and path.startswith(self._datasets):  # Only its settings are state.
            return "ignored", None
        if path in self._skipped:
            return "ignored", None
        if issubclass(cls, nn.Module):
            names = _framework_attributes(cls)  # type: ignore[arg-type]
            self._skipped.update(child(path, name) for name in names)
        if issubclass(cls, Dataset):
            self._datasets += (path + SEPARATOR,)
        kind, content = super()._describe(path, value, limits)
        if kind != "opaque" or issubclass(cls, (*_CODE, Tensor, np.ndarray, list, dict, str)):
            return kind, content
        # The loader continues by itself, and what a tracker has received is no longer needed.
        if _leads_to(value, is_foreign_wrapper if isinstance(value, Iterator) else _is_output):
            return "ignored", None
        return kind, [content, len(value) if isinstance(value, Sized) else None]

    def _describe_container(self, path: str, value: Any, limits: SizeLimits) -> tuple[str, Any]:
        if self.start and not self.start.nodes.get(path, "").startswith('["opaque"'):
            is_history = len(value) > limits.num_objects  # Data was that long from the start.
            limits = replace(limits, num_objects=MAX_NODES // 10) if is_history else limits
        return super()._describe_container(path, value, limits)

    def _digest(self, tensor: Tensor) -> str:
        if tensor.nbytes <= MAX_HASHED_BYTES:
            return digest_of(tensor)
        total = tensor.sum(dtype=torch.float32 if tensor.is_floating_point() else None)
        return f"{sampled_digest(tensor)}{digest_of(total)}{'x'.join(map(str, tensor.shape))}"


class ScriptAssignment(Assignment):
    """An assignment that knows the trained weights, and the classes that the script has named."""

    def __init__(self, present: ScriptCapture, saved: State, device: torch.device) -> None:
        super().__init__(present, saved, device)
        self._restored.update(present.weights)
        self._tensors = present.state.tensors | self._tensors
        classes: list[Any] = [each for each in present.values.values() if isinstance(each, type)]
        self._classes = {f"{each.__module__}.{each.__qualname__}": each for each in classes}

    def _create(self, kind: str, name: str) -> Any:
        if name in self._examples:
            return super()._create(kind, name)
        cls = self._classes[name]
        return tuple.__new__(cls) if issubclass(cls, tuple) else object.__new__(cls)


@functools.cache
def _framework_attributes(cls: type) -> frozenset[str]:
    """Return Lightning's own attributes of a module. Some hold addresses within one process."""
    for base in cls.__mro__:
        if base.__name__ == "LightningModule" and base.__module__.startswith(_FRAMEWORKS):
            return frozenset(vars(base()).keys() - vars(nn.Module()).keys())
    return frozenset()


def _is_output(value: object) -> bool:
    return issubclass(type(value), _OUTPUTS)


def _leads_to(value: object, is_wanted: Callable[[object], bool]) -> bool:
    """Return whether an object refers to a wanted one, directly or through a few others."""
    found = [value]
    seen = {id(value)}
    for each in found:
        if is_wanted(each):
            return True
        frame = each.gi_frame if type(each) is GeneratorType else None
        if frame and str(frame.f_globals.get("__name__")).startswith("coterie."):
            return True
        if len(found) < MAX_SEARCHED and not issubclass(type(each), (*_CODE, Dataset)):
            new = [other for other in gc.get_referents(each) if id(other) not in seen]
            seen.update(map(id, new))
            found += new[:MAX_SEARCHED]
    return False
