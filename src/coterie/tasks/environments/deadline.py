"""Interrupts user code that does not return, such as an environment that waits for ever."""

from __future__ import annotations

import signal
import threading
from types import FrameType

from coterie.errors import CoterieError


class StillRunning(CoterieError):
    """User code did not return in time."""


class Deadline:
    """Raises StillRunning in a `with` block that takes longer than some seconds.

    Only the main thread can be interrupted, not on Windows, and no code that never returns to
    Python; elsewhere the block runs without a limit.

    >>> import time
    >>> with Deadline(0.05):
    ...     time.sleep(60)
    Traceback (most recent call last):
    coterie.tasks.environments.deadline.StillRunning: no answer in 0.05 s
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    def __enter__(self) -> Deadline:
        is_main = threading.current_thread() is threading.main_thread()
        self._is_active = is_main and hasattr(signal, "SIGALRM")
        if self._is_active:
            self._previous = signal.signal(signal.SIGALRM, self._interrupt)
        self.renew()
        return self

    def renew(self) -> None:
        """Count the seconds from now on, which costs far less than another block."""
        if self._is_active:
            # Again and again: a signal just before the code begins to wait does not wake it.
            signal.setitimer(signal.ITIMER_REAL, self._seconds, self._seconds)

    def __exit__(self, *_: object) -> None:
        if self._is_active:
            signal.setitimer(signal.ITIMER_REAL, 0.0)
            signal.signal(signal.SIGALRM, self._previous)

    def _interrupt(self, _signal: int, _frame: FrameType | None) -> None:
        signal.setitimer(signal.ITIMER_REAL, 0.0)
        raise StillRunning(f"no answer in {self._seconds:g} s")
