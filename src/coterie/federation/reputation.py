"""What is held against a guest: strikes, quarantine, and the way back."""

from __future__ import annotations

from dataclasses import dataclass, replace

MAX_STRIKES = 3
FORGIVEN_STRIKES = 0.25  # for each update that counts
QUARANTINE_ROUNDS = 5  # the first time; each further one is twice as long


@dataclass(frozen=True)
class Reputation:
    """Three refusals lead to quarantine; after it, on probation, a single one does.

    >>> reputation = Reputation().refused().refused().refused()
    >>> reputation.rounds_left
    5
    >>> for _ in range(5):
    ...     reputation = reputation.after_round()
    >>> reputation.refused().rounds_left, reputation.counted().refused().rounds_left
    (10, 0)
    """

    strikes: float = 0.0
    rounds_left: int = 0  # of quarantine
    num_quarantines: int = 0

    def refused(self) -> Reputation:
        """After a message that no honest guest sends."""
        if self.strikes + 1 < MAX_STRIKES:
            return replace(self, strikes=self.strikes + 1)
        num_rounds = QUARANTINE_ROUNDS << self.num_quarantines
        return Reputation(MAX_STRIKES - 1, num_rounds, self.num_quarantines + 1)

    def counted(self) -> Reputation:
        """After an update that passed all checks."""
        return replace(self, strikes=max(0.0, self.strikes - FORGIVEN_STRIKES))

    def after_round(self) -> Reputation:
        """After a round that it had to sit out."""
        return replace(self, rounds_left=self.rounds_left - 1)
