"""Decides from the agents' gradient checks whether one of them computes the wrong sign.

A task may reverse gradients on purpose, or have a loss that cannot be repeated. It then does so on
all agents, so an agent is only blamed while the checks of the others are sound.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass

NUM_DECISIVE_SLOPES = 3
MAX_REVERSED_SLOPE = -0.1
MIN_SOUND_SLOPE, MAX_SOUND_SLOPE = 0.5, 2.0
MIN_SOUND_FRACTION = 0.9  # A loss may have steps, as where tokens are routed to experts.


@dataclass
class _Counts:
    num_checks: int = 0
    num_sound: int = 0
    num_reversed: int = 0  # in a row
    is_contradicted: bool = False  # by a sound check of another agent, since the first of those


class GradientSlopes:
    """Counts each agent's gradient checks, whose slope is about 1, or -1 for a wrong sign.

    >>> slopes = GradientSlopes()
    >>> for name, slope in [("a", 1.0), ("b", -1.0)] * 3:
    ...     slopes.add(name, slope)
    >>> slopes.pop_reversed("ab")
    ['b']
    """

    def __init__(self) -> None:
        self._counts = defaultdict[str, _Counts](_Counts)

    def add(self, name: str, slope: float) -> None:
        """Count a check of an agent."""
        own = self._counts[name]
        own.num_checks += 1
        own.num_reversed = own.num_reversed + 1 if slope < MAX_REVERSED_SLOPE else 0
        own.is_contradicted &= own.num_reversed > 1
        if MIN_SOUND_SLOPE <= slope <= MAX_SOUND_SLOPE:
            own.num_sound += 1
            for each in self._counts.values():
                each.is_contradicted = True

    def pop_reversed(self, members: Collection[str]) -> list[str]:
        """Return the members whose gradients have the wrong sign, and forget their checks."""
        counts = {name: self._counts[name] for name in members}
        others = [each for each in counts.values() if not each.num_reversed]
        num_needed = MIN_SOUND_FRACTION * sum(each.num_checks for each in others)
        if sum(each.num_sound for each in others) < max(NUM_DECISIVE_SLOPES, num_needed):
            return []
        suspects = [name for name, each in counts.items() if each.is_contradicted]
        names = [name for name in suspects if counts[name].num_reversed >= NUM_DECISIVE_SLOPES]
        for name in names:
            del self._counts[name]
        return names
