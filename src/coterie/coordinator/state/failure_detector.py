"""Detects agents that have failed or are stuck, by their heartbeats."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum, auto

from coterie.transport.control.messages import HEARTBEAT_S

MIN_MISSED_HEARTBEATS = 3  # before an agent is suspected
NUM_DEVIATIONS = 8.0
EVICT_AFTER_S = 60.0
STUCK_ROUNDS = 10  # an operation is stuck if it takes as long as this many rounds
STUCK_S = 10.0  # and at least this long


class Liveness(Enum):
    """The state of an agent, judged by how long it has been silent."""

    ALIVE = auto()
    SUSPECTED = auto()
    FAILED = auto()


@dataclass
class FailureDetector:
    """Tracks one agent's heartbeats. Time is an argument, so it also works in simulations.

    An agent is suspected after a silence of 3 heartbeats, or of the mean interval plus 8 standard
    deviations if that is longer (Chen, Toueg and Aguilera 2002). After 60 s, it has failed.

    >>> detector = FailureDetector(last_heard_s=100.0)
    >>> [detector.liveness(now_s).name for now_s in (101.5, 101.6, 160.1)]
    ['ALIVE', 'SUSPECTED', 'FAILED']
    """

    last_heard_s: float
    mean_gap_s: float = HEARTBEAT_S
    gap_variance_s2: float = 0.0
    computing_s: float = 0.0  # the time spent on one operation, from the last heartbeat
    last_busy_s: float = 0.0

    def record(self, now_s: float) -> None:
        """Record the arrival of a message.

        Gaps shorter than a heartbeat count as a full interval, because the agent may send only
        heartbeats after a burst of messages.
        """
        gap_s = max(HEARTBEAT_S, now_s - self.last_heard_s)
        self.last_heard_s = now_s
        self.gap_variance_s2 += 0.1 * ((gap_s - self.mean_gap_s) ** 2 - self.gap_variance_s2)
        self.mean_gap_s += 0.1 * (gap_s - self.mean_gap_s)

    def record_computing(self, seconds: float, now_s: float) -> None:
        """Record how long the agent has spent on one operation, or 0 if it waits."""
        self.computing_s = seconds
        self.last_busy_s = now_s if seconds else self.last_busy_s

    def silence_s(self, now_s: float) -> float:
        """Return the time since the last message."""
        return now_s - self.last_heard_s

    @property
    def patience_s(self) -> float:
        """The silence after which the agent is suspected."""
        usual_s = self.mean_gap_s + NUM_DEVIATIONS * math.sqrt(self.gap_variance_s2)
        return min(EVICT_AFTER_S, max(MIN_MISSED_HEARTBEATS * HEARTBEAT_S, usual_s))

    def liveness(self, now_s: float) -> Liveness:
        """Return the agent's state, judged by its current silence."""
        # Compare points in time, because a difference of large floats has a rounding error.
        if now_s > self.last_heard_s + EVICT_AFTER_S:
            return Liveness.FAILED
        is_suspected = now_s > self.last_heard_s + self.patience_s
        return Liveness.SUSPECTED if is_suspected else Liveness.ALIVE

    def confirms_loss(self, since_s: float, now_s: float) -> bool | None:
        """Return whether an agent unreachable since `since_s` is lost, or None if unclear.

        A machine may be cut off from its cluster and still reach the coordinator.
        """
        if self.last_heard_s > since_s:
            return False
        return None if self.liveness(now_s) is Liveness.ALIVE else True

    def is_stuck(self, longest_s: float) -> bool:
        """Return whether one operation takes far longer than a round or an evaluation.

        >>> detector = FailureDetector(last_heard_s=0.0, computing_s=12.0)
        >>> detector.is_stuck(longest_s=1.0), detector.is_stuck(longest_s=2.0)
        (True, False)
        """
        return self.computing_s > max(STUCK_S, STUCK_ROUNDS * longest_s)
