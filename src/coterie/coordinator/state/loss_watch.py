"""Tells from the reported training losses whether the model has diverged."""

from __future__ import annotations

import math
from dataclasses import dataclass

MAX_LOSS_RATIO = 100.0  # to the first loss
RECOVERED_RATIO = 2.0  # A loss that has exceeded the limit must return to this ratio.


@dataclass
class LossWatch:
    """Counts the latest reports whose loss is far above the first one, or has not recovered.

    >>> watch = LossWatch()
    >>> for step, loss in enumerate((2.0, 900.0, 1.0, 1e4, 50.0)):
    ...     watch.add(loss, step)
    >>> watch.limit, watch.num_high, watch.first_high_step
    (200.0, 2, 3)
    """

    limit: float = math.inf
    num_high: int = 0
    first_high_step: int = 0  # of the latest such reports
    highest_loss: float = 0.0
    has_gone_back: bool = False  # to a checkpoint, after an earlier divergence

    def add(self, loss: float, step: int) -> None:
        """Record the mean loss of an agent's report."""
        if self.limit == math.inf:  # A trained model may start near zero.
            self.limit = MAX_LOSS_RATIO * max(1.0, abs(loss))
        is_high = self.is_high(loss)
        if is_high and not self.num_high:
            self.first_high_step = step
        self.num_high = self.num_high + 1 if is_high else 0
        self.highest_loss = max(self.highest_loss, loss)

    def is_high(self, loss: float) -> bool:
        """Return whether a loss begins or continues a divergence."""
        return not loss <= self.limit * (RECOVERED_RATIO / MAX_LOSS_RATIO if self.num_high else 1)
