"""Decides from a server's queue how many replicas it wants. It does no I/O."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from statistics import fmean
from typing import NamedTuple

from coterie.serving.figures import ServingFigures

SAMPLE_S = 0.25
GROW_SAMPLES = 4  # in a row with a queue, which take a second
QUIET_SAMPLES = 120  # in a row without a queue, which take half a minute
MAX_UTILISATION = 0.7  # of the replicas that remain, so that the queue does not come back


class Capacity(NamedTuple):
    """The agents that serve now, and how many of them hold one copy of the model."""

    num_agents: int
    num_stages: int = 1

    @classmethod
    def too_small(cls, num_agents: int) -> Capacity:
        """Describe agents that cannot hold a split model."""
        return cls(num_agents, num_agents + 1)


class Load(NamedTuple):
    """A sample of a server's requests. The totals count from the start of the server."""

    num_waiting: int  # without a response or a first token
    num_open: int
    total_served: int  # with a response or a first token
    total_overloaded: int = 0

    @classmethod
    def of(cls, figures: ServingFigures) -> Load:
        """Sample the figures of a server."""
        generation = figures.generation
        num_waiting = figures.num_forwarded + generation.num_waiting
        total_served = figures.num_by_status[200] + sum(generation.first_token_counts)
        num_open = num_waiting + generation.num_running
        return cls(num_waiting, num_open, total_served, figures.num_by_status[503])


@dataclass
class ReplicaDemand:
    """Asks for one more replica while requests queue, and for fewer after a quiet time.

    Each stage of a split model counts as a replica, because it needs a device.

    >>> demand = ReplicaDemand()
    >>> [demand.update(Capacity(1), Load(9, 9, served)) for served in range(5)]
    [1, 1, 1, 2, 2]
    """

    num_wanted: int = 1
    _capacity: Capacity = field(default_factory=lambda: Capacity(0))
    _last: Load = field(default_factory=lambda: Load(0, 0, 0))
    _num_queueing: int = 0
    _quiet: deque[Load] = field(default_factory=lambda: deque(maxlen=QUIET_SAMPLES))

    def update(self, capacity: Capacity, load: Load) -> int:
        """Take the sample that is due every `SAMPLE_S`, and return the wanted number."""
        num_copies = capacity.num_agents // capacity.num_stages
        # By Little's law, these requests wait for longer than the time between two samples.
        has_queue = load.num_waiting > max(num_copies, load.total_served - self._last.total_served)
        is_overloaded = load.total_overloaded > self._last.total_overloaded
        if capacity != self._capacity:  # A new replica gets time to shorten the queue.
            self._num_queueing = 0
        self._capacity = capacity
        self._last = load
        if has_queue or is_overloaded:
            self._quiet.clear()
            self._num_queueing += 1
            if self._num_queueing >= GROW_SAMPLES or is_overloaded or not num_copies:
                self.num_wanted = max(self.num_wanted, capacity.num_agents + 1)
        else:
            self._quiet.append(load)
            self._num_queueing = 0
            if len(self._quiet) == QUIET_SAMPLES:
                num_needed = self._copies_needed(num_copies) * capacity.num_stages
                self.num_wanted = min(self.num_wanted, num_needed)
        return self.num_wanted

    def _copies_needed(self, num_copies: int) -> int:
        """Return the copies of the model that would have sufficed during the quiet time."""
        quiet = self._quiet
        mean_busy = fmean(min(each.num_open, num_copies) for each in quiet)
        most_open = max(each.num_open for each in quiet)
        has_served = quiet[-1].total_served > quiet[0].total_served
        return max(int(has_served), min(most_open, math.ceil(mean_busy / MAX_UTILISATION)))
