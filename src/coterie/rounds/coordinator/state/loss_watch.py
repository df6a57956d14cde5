"""Tells from the reported training losses whether the model has diverged."""

from __future__ import annotations

import math
from dataclasses import dataclass

MAX_LOSS_RATIO = 100.0  # to the first loss
RECOVERED_RATIO = 2.0  # A loss that has exceeded the limit must return to this ratio.
MIN_SCRIPT_LOSS = 0.01  # A script's first loss below this gives no scale.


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
    _first_round: int | None = None  # of the reports that may set the limit
    _num_first_samples: int = 0  # of the report that has set it
    _earlier_loss: float = 0.0  # a script's loss at `_followed_step`
    _followed_step: int = 0
    _is_off: bool = False

    def start(self, loss: float, first_round: int, num_samples: int) -> None:
        """Set the limit by the loss of an agent's first step, since a mean may have diverged.

        Among the agents of the first round, the one with most samples has the least noise.
        """
        if self.limit == math.inf:
            self._first_round = first_round
        if first_round == self._first_round and num_samples > self._num_first_samples:
            self._num_first_samples, self.num_high = num_samples, 0
            self.limit = MAX_LOSS_RATIO * max(1.0, abs(loss))  # A trained model may be near zero.

    def allow_for_script(self, loss: float, step: int) -> None:
        """Relax the limit before a script's report, because its loss need not be one that falls.

        The losses of GANs and policies begin near zero or change their sign, and those of critics
        grow with the returns. The limit therefore follows the loss at half of the steps or fewer.
        """
        self._is_off |= loss < (0.0 if self._followed_step else MIN_SCRIPT_LOSS)
        if step >= 2 * self._followed_step and not self.is_high(loss):
            if self._earlier_loss:
                self.limit = max(self.limit, MAX_LOSS_RATIO * self._earlier_loss)
            self._earlier_loss, self._followed_step = loss, max(1, step)

    def add(self, loss: float, step: int) -> None:
        """Record the mean loss of an agent's report."""
        if self.limit == math.inf:
            self.limit = MAX_LOSS_RATIO * max(1.0, abs(loss))
        is_high = self.is_high(loss)
        if is_high and not self.num_high:
            self.first_high_step = step
        self.num_high = self.num_high + 1 if is_high else 0
        self.highest_loss = max(self.highest_loss, loss)

    def is_high(self, loss: float) -> bool:
        """Return whether a loss begins or continues a divergence."""
        ratio = RECOVERED_RATIO / MAX_LOSS_RATIO if self.num_high else 1
        return not (self._is_off or loss <= self.limit * ratio)
