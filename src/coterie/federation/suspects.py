"""Finds a guest that spoils secure sums, although its messages are masked."""

from __future__ import annotations

import random
from collections.abc import Collection


class Suspects:
    """All members of a spoiled sum are suspects, and all of a good one are cleared.

    Cohorts take as few suspects as they need; once enough are cleared, one at a time.
    """

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._was_spoiled = False
        self._generator = random.Random(0)

    def admit(self, candidates: Collection[str], num_needed: int) -> set[str]:
        """Those from whom the next cohort is drawn."""
        cleared, suspects = set(candidates) - self._names, sorted(self._names & set(candidates))
        # None after a spoiled sum, so that the run goes on at least at every second try.
        num = max(num_needed - len(cleared), 0 if self._was_spoiled else 1)
        return cleared.union(self._generator.sample(suspects, min(num, len(suspects))))

    def clear(self, members: Collection[str]) -> None:
        """Their sum was good."""
        self._names -= set(members)
        self._was_spoiled = False

    def accuse(self, members: Collection[str]) -> str | None:
        """Their sum was spoiled; the only suspect among them, if there is just one."""
        suspects, is_again = self._names & set(members), self._was_spoiled
        self._was_spoiled = True
        if len(suspects) == 1 and not is_again:
            return suspects.pop()
        self._names |= set(members)
        return None
