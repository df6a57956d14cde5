"""Decides for how long an agent that keeps failing is set aside."""

from __future__ import annotations

import math
from dataclasses import dataclass

NUM_FREE_FAILURES = 2  # After these, an agent may return at once.
FIRST_WAIT_S = 5.0
MAX_WAIT_S = 600.0
MAX_SILENCES = 5
# An agent that responds again after a silence is probably well, so its wait is shorter.
MAX_WAIT_AFTER_SILENCE_S = 30.0
FORGIVEN_AFTER_S = 60.0  # of work without a failure


@dataclass
class BackOff:
    """One agent's failures in quick succession. The wait doubles with each of them.

    >>> back_off = BackOff()
    >>> [back_off.add_failure(0.0, "it was killed") for _ in range(6)]
    [0.0, 0.0, 5.0, 10.0, 20.0, 40.0]
    >>> back_off.add_silence(0.0, "it was silent")
    >>> back_off.until_s
    30.0
    >>> back_off.working_since_s = 20.0
    >>> back_off.add_failure(90.0, "it was silent")
    0.0
    """

    num_failures: int = 0
    until_s: float = 0.0
    reason: str = ""
    working_since_s: float = math.inf

    def add_failure(self, now_s: float, reason: str, is_lasting: bool = False) -> float:
        """Record a failure, and return the wait. A lasting cause is never retried at once."""
        if now_s > self.working_since_s + FORGIVEN_AFTER_S:
            self.num_failures = 0
        self.num_failures = max(self.num_failures, NUM_FREE_FAILURES * is_lasting) + 1
        num_doublings = min(self.num_failures - NUM_FREE_FAILURES - 1, 16)
        wait_s = min(MAX_WAIT_S, FIRST_WAIT_S * 2.0**num_doublings) if num_doublings >= 0 else 0.0
        self.until_s = now_s + wait_s
        self.reason = reason
        self.working_since_s = math.inf
        return wait_s

    def add_silence(self, now_s: float, reason: str) -> None:
        """Record a silence or a broken connection."""
        limit = max(self.num_failures, MAX_SILENCES)
        wait_s = min(self.add_failure(now_s, reason), MAX_WAIT_AFTER_SILENCE_S)
        self.num_failures, self.until_s = min(self.num_failures, limit), now_s + wait_s
