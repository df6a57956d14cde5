"""Shares the steps of a script that collects its own samples, as in reinforcement learning.

To the worker, a rollout is a pass of one batch, and all that the script does with it is one local
step. So leases, shares, failures and checkpoints are those of any other loop.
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
        """Let the script run. As the closure is required, only local steps are planned."""
        return closure()

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear all gradients."""
        self._inner.zero_grad(set_to_none)


def step_loader(num_steps: int) -> DataLoader[int]:
    """A loader whose one batch has the numbers of a rollout's steps.

    >>> [len(batch) for batch in step_loader(128)]
    [128]
    """
    if not isinstance(num_steps, int) or num_steps < 1:
        raise JobError(f"expected rollouts of 1 or more steps, found {num_steps!r}")
    return DataLoader(cast("Any", range(num_steps)), batch_size=num_steps)
