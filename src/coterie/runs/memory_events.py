"""Logs how much memory agents use, when it has changed."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field

MIN_CHANGE = 0.05
MIN_INTERVAL_S = 5.0  # memory swings within each step


@dataclass
class MemoryEvents:
    """Writes few `memory` events from many measurements.

    >>> memory = MemoryEvents(lambda kind, **fields: print(fields), iter([0, 1, 9, 10]).__next__)
    >>> for used_bytes in (100, 200, 101, 300):
    ...     memory.record("pi", used_bytes)
    {'member': 'pi', 'used_bytes': 100}
    {'member': 'pi', 'used_bytes': 300}
    """

    log_event: Callable[..., object]
    clock: Callable[[], float] = time.monotonic
    _logged: dict[str, tuple[float, int]] = field(default_factory=dict)  # seconds and bytes

    def record(self, name: str, used_bytes: int) -> None:
        """Take in a measurement."""
        now_s, (last_s, last_bytes) = self.clock(), self._logged.get(name, (-math.inf, 0))
        has_changed = abs(used_bytes - last_bytes) > MIN_CHANGE * last_bytes
        if has_changed and now_s - last_s >= MIN_INTERVAL_S:
            self._logged[name] = now_s, used_bytes
            self.log_event("memory", member=name, used_bytes=used_bytes)

    def forget(self, name: str) -> None:
        """Log an agent's next measurement in any case: it is of a new process."""
        self._logged.pop(name, None)
