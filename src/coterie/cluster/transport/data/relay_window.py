"""Decides how many chunks may be unacknowledged: enough to fill a link, but not its queues."""

from __future__ import annotations

import math
from dataclasses import dataclass

WINDOW, MAX_WINDOW = 8, 64  # at first and at least, and at most
JITTER_S = 0.01


@dataclass
class Window:
    """Grows while acknowledgements come as fast as they ever did, and shrinks when they queue.

    >>> window = Window()
    >>> window.acknowledge(0.15, num_in_flight=8), window.acknowledge(0.9, num_in_flight=9)
    (9, 8)
    """

    size: int = WINDOW
    _min_delay_s: float = math.inf

    def acknowledge(self, delay_s: float, num_in_flight: int) -> int:
        """Record how long a chunk was under way, and return the new size."""
        self._min_delay_s = min(self._min_delay_s, delay_s)
        if delay_s > 2 * self._min_delay_s + JITTER_S:
            self.size = max(WINDOW, self.size - 1)
        elif delay_s < 1.5 * self._min_delay_s + JITTER_S and 2 * num_in_flight > self.size:
            self.size = min(MAX_WINDOW, self.size + 1)
        return self.size
