"""Asks unknown agents who they are, but not with every message of theirs."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field

QUERY_INTERVAL_S = 1.0


@dataclass
class IdentityQueries:
    """When each unknown sender was last asked for its identity.

    >>> queries = IdentityQueries()
    >>> [queries.is_due("pi", now_s) for now_s in (5.0, 5.5, 6.0)]
    [True, False, True]
    """

    _asked_at_s: dict[Hashable, float] = field(default_factory=dict)

    def is_due(self, sender: Hashable, now_s: float) -> bool:
        """Whether to ask a sender now; the answer is remembered."""
        if now_s < self._asked_at_s.get(sender, float("-inf")) + QUERY_INTERVAL_S:
            return False
        self._asked_at_s[sender] = now_s
        return True
