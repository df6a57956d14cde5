"""Follows how the chunks that an agent keeps arrive at its machine."""

from __future__ import annotations

from dataclasses import dataclass

PRIOR_S = 0.5  # The first guess of a rate counts as much as a measurement of this length.


@dataclass
class Arrival:
    """The chunks that an agent holds, and the transfer of those that it still lacks.

    >>> arrival = Arrival()
    >>> arrival.begin(now_s=10.0, guessed_per_s=8.0)
    >>> arrival.held = frozenset(range(4))
    >>> arrival.chunks_per_s(now_s=13.5)
    2.0
    """

    held: frozenset[int] = frozenset()
    began_s: float | None = None  # None while no transfer is under way
    num_held_before: int = 0
    guessed_per_s: float = 0.0

    def begin(self, now_s: float, guessed_per_s: float) -> None:
        """Start timing the agent's download, with a first guess of its rate."""
        self.began_s = now_s
        self.num_held_before = len(self.held)
        self.guessed_per_s = guessed_per_s

    def chunks_per_s(self, now_s: float) -> float:
        """Estimate how many chunks of samples the agent downloads per second."""
        assert self.began_s is not None
        num_arrived = max(0, len(self.held) - self.num_held_before)
        return (num_arrived + PRIOR_S * self.guessed_per_s) / (now_s - self.began_s + PRIOR_S)
