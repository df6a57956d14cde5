"""Supports scripts that collect their own samples, as in reinforcement learning.

The worker treats a rollout as an epoch with one batch, and all training on it as one local step.
Leases, shares, failures and checkpoints therefore work as for any other script.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from torch.utils.data import DataLoader

from coterie.agents.user_loop.proxies import OptimizerProxy
from coterie.errors import JobError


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
