"""The delay between the attempts of something that keeps failing."""

from __future__ import annotations


class DoublingDelay:
    """A delay for exponential backoff. Call `double` after a failure, and `reset` after a success.

    >>> delay = DoublingDelay(first_s=1.0, max_s=3.0)
    >>> for change in (delay.double, delay.double, delay.reset):
    ...     change()
    ...     print(delay.seconds)
    2.0
    3.0
    1.0
    """

    def __init__(self, first_s: float, max_s: float) -> None:
        self._first_s = first_s
        self._max_s = max_s
        self.seconds = first_s

    def double(self) -> None:
        """Double the delay, up to its maximum."""
        self.seconds = min(2 * self.seconds, self._max_s)

    def reset(self) -> None:
        """Return to the first delay."""
        self.seconds = self._first_s
