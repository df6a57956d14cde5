"""The objects that a script holds in place of its optimizer and DataLoader.

A script may also collect its own samples, as in reinforcement learning. The worker then treats a
rollout as an epoch with one batch, and all training on it as one local step. Leases, shares,
failures and checkpoints therefore work as for any other script.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, ClassVar, cast

from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import NeedsUnscaledGradients, write_count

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


class SteppedByScript(OptimizerProxy):
    """An optimizer that the script steps itself, as often as it likes, while the worker waits."""

    def step(self, closure: Callable[[], Any]) -> Any:  # type: ignore[override]
        """Let the script run. Because a closure is required, the planner chooses local steps."""
        return closure()

    def zero_grad(self, set_to_none: bool = True) -> None:
        self._inner.zero_grad(set_to_none)


def step_loader(num_steps: int) -> DataLoader[int]:
    """Return a loader whose only batch holds the step numbers of a rollout.

    >>> [len(batch) for batch in step_loader(128)]
    [128]
    """
    if not isinstance(num_steps, int) or num_steps < 1:
        raise JobError(f"A rollout needs at least 1 step, but num_steps is {num_steps!r}.")
    return DataLoader(cast("Any", range(num_steps)), batch_size=num_steps)
