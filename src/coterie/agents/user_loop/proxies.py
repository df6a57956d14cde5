"""Base classes for the objects that a script holds in place of its optimizer and DataLoader."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar

from torch import Tensor
from torch.optim import Optimizer

from coterie.machine.torch_internals import NeedsUnscaledGradients, write_count

GradientVersions = list[tuple[int, int]]  # of each gradient: its identity, how often it was written


def gradient_versions(parameters: Iterable[Tensor]) -> GradientVersions:
    """Return a value that stays equal as long as no gradient changes."""
    return [(id(p.grad), write_count(p.grad)) for p in parameters if p.grad is not None]


class OptimizerProxy(NeedsUnscaledGradients, Optimizer):
    """Imitates the wrapped optimizer for schedulers, gradient scalers and progress bars."""

    def __init__(self, inner: Optimizer) -> None:
        self._inner = inner  # which has all state: the base class is not initialized

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def __repr__(self) -> str:
        return repr(self._inner)

    def state_dict(self) -> dict[str, Any]:
        return self._inner.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._inner.load_state_dict(state_dict)


class LoaderProxy:
    """Reads and sets public attributes, such as `collate_fn`, on the wrapped DataLoader."""

    _loader: Any
    _own_attributes: ClassVar[tuple[str, ...]] = ()  # public, but stored on the wrapper

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_") or name in self._own_attributes:
            super().__setattr__(name, value)
        else:
            setattr(self._loader, name, value)
