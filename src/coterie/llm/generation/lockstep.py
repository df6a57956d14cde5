"""Runs several calls of a model side by side, so that they read its weights only once.

Each call runs in a greenlet of its own, called a lane. When a lane reaches a module that treats
each token by itself, it waits for the others, and the module is computed once for all of them.
Everything else is the model's own code on the tensors of one sequence, so masks, windows, positions
and recurrent states are right without being known here.

Threads would do the same, but each would start its own pool of OpenMP threads.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import torch
from greenlet import getcurrent, greenlet
from torch import Tensor, nn

T = TypeVar("T")
Forward = Callable[..., Any]


class Joint(NamedTuple):
    """How the calls of a module are joined. A dimension of None stands for the value None."""

    order: int  # of the module in a forward pass
    form: tuple[Any, ...]  # see `form_of`
    input_dims: tuple[int | None, ...]  # the dimension of the tokens in each argument
    output_dims: tuple[int | None, ...]

    def compute(self, forward: Forward, calls: Sequence[Call]) -> list[Any]:
        """Call the module once, and return the output for each of the calls."""
        columns = zip(*(call.values for call in calls), strict=True)
        values = [
            None if dim is None else torch.cat(column, dim)
            for column, dim in zip(columns, self.input_dims, strict=True)
        ]
        args, kwargs = calls[0]
        output = forward(
            *values[: len(args)], **dict(zip(kwargs, values[len(args) :], strict=True))
        )
        sizes = [call.values[0].shape[self.input_dims[0]] for call in calls]
        if isinstance(output, Tensor):
            return [*output.split_with_sizes(sizes, self.output_dims[0] or 0)]
        parts = (
            [None] * len(calls) if dim is None else each.split_with_sizes(sizes, dim)
            for each, dim in zip(output, self.output_dims, strict=True)
        )
        return [*zip(*parts, strict=True)]


class Call(NamedTuple):
    """The arguments with which a module is called."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    @property
    def values(self) -> tuple[Any, ...]:
        return (*self.args, *self.kwargs.values())


def form_of(call: Call) -> tuple[Any, ...]:
    """Return what calls must have in common to be joined."""
    kinds = (v is None or (isinstance(v, Tensor) and (v.ndim, v.dtype)) for v in call.values)
    return (*call.kwargs, *kinds)


@contextlib.contextmanager
def intercepting(modules: Sequence[nn.Module], handler: Forward) -> Iterator[None]:
    """Send the calls of some modules to `handler(module, forward, *args, **kwargs)`."""
    replaced = [vars(module).get("forward") for module in modules]
    try:
        for module in modules:
            vars(module)["forward"] = functools.partial(handler, module, module.forward)
        yield
    finally:
        for module, forward in zip(modules, replaced, strict=True):
            vars(module).pop("forward", None)
            if forward is not None:
                vars(module)["forward"] = forward


class _Lane(greenlet):  # type: ignore[misc]
    waits_for: tuple[nn.Module, Forward, Call, _Modes]


class _Modes(NamedTuple):
    """The modes of torch that belong to a thread, which lanes enter and leave independently."""

    has_grad: bool
    autocasts: bool
    dtype: torch.dtype

    @classmethod
    def current(cls, device: str) -> _Modes:
        autocast = torch.is_autocast_enabled(device), torch.get_autocast_dtype(device)
        return cls(torch.is_grad_enabled(), *autocast)

    def restore(self, device: str) -> None:
        if self != self.current(device):
            torch.set_grad_enabled(self.has_grad)
            torch.set_autocast_enabled(device, self.autocasts)
            torch.set_autocast_dtype(device, self.dtype)


class Lockstep:
    """Joins the calls of some modules. Outside of `map`, the modules are left as they are."""

    def __init__(self, joints: Mapping[nn.Module, Joint], device: torch.device) -> None:
        self.joints = joints
        self._device = device.type

    def map(self, functions: Sequence[Callable[[], T]]) -> list[T]:
        """Return the result of each function. Between two modules, they run in the given order."""
        if len(functions) == 1 or not self.joints:
            return [function() for function in functions]
        lanes = [_Lane(each) for each in functions]
        modes = _Modes.current(self._device)
        is_nested = isinstance(getcurrent(), _Lane)
        with intercepting([] if is_nested else [*self.joints], self._meet):
            try:
                return self._run(lanes, modes)
            finally:
                for lane in filter(None, lanes):  # Only a lane that has not ended is true.
                    lane.throw()
                modes.restore(self._device)

    def _run(self, lanes: list[_Lane], modes: _Modes) -> list[Any]:
        results = {}
        for lane in lanes:
            lane.gr_context = contextvars.copy_context()
            modes.restore(self._device)
            results[lane] = lane.switch()
        while waiting := [*filter(None, lanes)]:
            first = min(waiting, key=lambda lane: self.joints[lane.waits_for[0]].order)
            module, forward, _, modes = first.waits_for
            group = [lane for lane in waiting if lane.waits_for[0] is module]
            modes.restore(self._device)
            outputs = self.joints[module].compute(forward, [lane.waits_for[2] for lane in group])
            for lane, output in zip(group, outputs, strict=True):
                lane.waits_for[3].restore(self._device)
                results[lane] = lane.switch([output])  # A bare tuple would be unpacked.
        return [results[lane] for lane in lanes]

    def _meet(self, module: nn.Module, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        lane = getcurrent()
        call = Call(args, kwargs)
        if not isinstance(lane, _Lane) or form_of(call) != self.joints[module].form:
            return forward(*args, **kwargs)
        lane.waits_for = module, forward, call, _Modes.current(self._device)
        assert lane.parent is not None
        return lane.parent.switch()[0]
