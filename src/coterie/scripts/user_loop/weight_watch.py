"""Notices when a script uses its weights for anything but training.

Between two synchronisations of local steps, an agent holds only its own weights. Evaluating, saving
and averaging them have one thing in common: an operation reads a parameter, and is not part of a
training forward pass. The watch sees these operations by changing the class of the parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor, nn

from coterie.machine.dependencies.torch_internals import tree_leaves

# These functions do not read a parameter's values.
METADATA = frozenset(
    {
        *("size", "dim", "numel", "nelement", "stride", "is_contiguous", "__len__", "__hash__"),
        *("element_size", "is_floating_point", "is_complex", "get_device", "data_ptr"),
        *("zeros_like", "ones_like", "empty_like", "new_zeros", "new_ones", "new_empty"),
        *("requires_grad_", "register_hook", "__set__"),
    }
)
# Only the script's thread has a value, so the worker and its senders are never watched.
_active: ContextVar[WeightWatch | None] = ContextVar("weight_watch", default=None)


class _Watched(nn.Parameter):
    @property
    def grad(self) -> Tensor | None:
        """The gradient. Scripts read it for all parameters in each step, so it must be cheap."""
        self.__class__ = nn.Parameter  # type: ignore[assignment]
        gradient = self.grad
        self.__class__ = _Watched
        return gradient

    @grad.setter
    def grad(self, gradient: Tensor | None) -> None:
        self.__class__ = nn.Parameter  # type: ignore[assignment]
        self.grad = gradient
        self.__class__ = _Watched

    def __deepcopy__(self, memo: Any) -> Any:
        self.detach()  # This ends the watch, so that the copy is a plain parameter.
        return nn.Parameter.__deepcopy__(self, memo)  # type: ignore[no-untyped-call]

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = Tensor.__torch_function__(function, (), args, kwargs)  # type: ignore[no-untyped-call]
        watch = _active.get()
        if watch is not None and _reads_values(function, result):
            outputs = (each for each in tree_leaves(result) if isinstance(each, Tensor))
            is_recorded = torch.is_grad_enabled() and any(each.requires_grad for each in outputs)
            watch.note_use(tree_leaves((args, kwargs)), is_recorded)
        return result


def _reads_values(function: Any, result: object) -> bool:
    if function.__name__ == "__get__":  # such as `data` or `shape`
        return isinstance(result, Tensor) and function.__self__ is not Tensor.grad
    return function.__name__ not in METADATA


def note_compiled_call(model: nn.Module, inputs: object) -> None:
    """End the watch in a forward pre-hook, because the compiler's inspection would be a read."""
    if watch := _active.get():
        watch.note_use([], is_recorded=torch.is_grad_enabled())


class WeightWatch:
    """Calls `on_read` at the first use of the parameters that is not for training.

    >>> model = nn.Linear(1, 1)
    >>> watch = WeightWatch(model, lambda: print("read"))
    >>> watch.start([*model.parameters()])
    >>> model(torch.ones(1)).backward()
    >>> weights = model.state_dict()
    read
    """

    def __init__(self, model: nn.Module, on_read: Callable[[], None]) -> None:
        self._model = model
        self._on_read = on_read
        self._watched: Sequence[Tensor] = []
        self._training_modes: list[bool] = []

    def start(self, parameters: Sequence[Tensor]) -> None:
        """Watch these parameters in this thread. Call it after a training step."""
        self._watched = [each for each in parameters if type(each) is nn.Parameter]
        self._training_modes = self._modes()
        for parameter in self._watched:
            parameter.__class__ = _Watched
        _active.set(self)

    def stop(self) -> None:
        """Make the parameters plain ones again."""
        self._keep([])
        _active.set(None)

    def note_use(self, inputs: Sequence[object], is_recorded: bool) -> None:
        """Decide what an operation is for, given whether autograd records it."""
        if is_recorded and self._modes() == self._training_modes:
            # The forward pass runs at full speed, and one parameter still shows later reads.
            self._keep([each for each in inputs if isinstance(each, _Watched)][:1])
        else:
            self.stop()
            self._on_read()

    def _modes(self) -> list[bool]:
        """Return what `eval` changes. The model may be a container that the script never sees."""
        return [each.training for each in (self._model, *self._model.children())]

    def _keep(self, kept: Sequence[Tensor]) -> None:
        for parameter in self._watched:
            parameter.__class__ = nn.Parameter
        for parameter in kept:
            parameter.__class__ = _Watched
        self._watched = kept


@contextmanager
def ignoring_reads() -> Iterator[None]:
    """Let Coterie itself use the weights in the script's thread."""
    token = _active.set(None)
    try:
        yield
    finally:
        _active.reset(token)
