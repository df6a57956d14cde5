"""Notices when a script reads a gradient, or its norm, that covers only its own agent's rows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from torch import Tensor

from coterie.machine.dependencies.torch_internals import tree_leaves
from coterie.scripts.user_loop.weight_watch import METADATA

# Only the script's thread has a value, and only between a backward pass and its step.
_on_read: ContextVar[Callable[[], None] | None] = ContextVar("on_read", default=None)


class Partial(Tensor):
    """Reports its first use, and is a plain tensor from then on."""

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        name = function.__name__
        is_attribute = name == "__get__" and function.__self__ is not Tensor.data
        if is_attribute or name in METADATA:
            return Tensor.__torch_function__(function, (), args, kwargs)  # type: ignore[no-untyped-call]
        make_plain(tree_leaves((args, kwargs)))
        is_write = name.endswith("_") and not name.endswith("__")
        if not is_write and (on_read := _on_read.get()) is not None:
            on_read()
        return function(*args, **(kwargs or {}))


def make_plain(values: Iterable[object]) -> None:
    """End the watch of these values."""
    for each in values:
        if type(each) is Partial:
            each.__class__ = Tensor  # type: ignore[assignment]


class ReadWatch:
    """Watches the gradients of some parameters from `start` to `stop`.

    >>> import torch
    >>> weight, watch = torch.ones(2, requires_grad=True), ReadWatch()
    >>> weight.sum().backward()
    >>> watch.start([weight])
    >>> weight.grad.shape, watch.has_read
    (torch.Size([2]), False)
    >>> weight.grad.sum(), watch.has_read
    (tensor(2.), True)
    """

    def __init__(self) -> None:
        self.has_read = False
        self._watched: list[Tensor] = []

    def start(self, parameters: Iterable[Tensor]) -> None:
        """Watch the present gradients in this thread."""
        self.stop()
        self._watched = [p.grad for p in parameters if type(p.grad) is Tensor]
        for gradient in self._watched:
            gradient.__class__ = Partial
        _on_read.set(self._note_read)

    def stop(self) -> None:
        """Make the gradients plain tensors again."""
        make_plain(self._watched)
        self._watched = []
        _on_read.set(None)

    def _note_read(self) -> None:
        self.has_read = True


@contextmanager
def reading_unseen(gradients: list[Tensor]) -> Iterator[None]:
    """Let Coterie itself read gradients in the script's thread."""
    watched = [each for each in gradients if type(each) is Partial]
    make_plain(watched)
    try:
        yield
    finally:
        for each in watched:
            each.__class__ = Partial
