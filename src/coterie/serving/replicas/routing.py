"""Decides which replica gets the next request: the one that is expected to answer it first.

A replica far away answers many requests in the time of one, and one nearby makes them wait:
expected_s = max(the time of a request alone, (open requests + 1) · the time between its answers).

A request also delays later ones. While some replica has room, that time is therefore multiplied by
the slowdown, μ / (μ − λp) in `planner.placement.offloading`, whose marginal costs this equalises.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

DECAY = 0.99  # of earlier answers in a replica's speed: large batches come at once
# An idle replica is tried again when others have answered for so many times its own time: soon at
# first, since a first answer is slow; in the end trials take a hundredth of all time.
FIRST_PATIENCE, MAX_PATIENCE = 4, 100
MAX_ROOM_SLOWDOWN = 1.5  # up to which a replica has room


@dataclass
class ReplicaLoad:
    """The open requests of a replica, and how fast it has answered."""

    sent_s: deque[tuple[float, bool]] = field(default_factory=deque)  # and whether it was alone
    alone_s: float = math.inf  # of a request that waits for no other, with its way there and back
    busy_s: float = 0.0  # with open requests, until the last answer; both decay alike
    recent_responses: float = 0.0
    since_s: float = 0.0  # the last answer, or the first request after a pause
    num_answered: int = 0  # in all
    slowdown: float = 1.0  # of recent requests, against one alone
    passed_over_s: float = 0.0  # of the answers of others, since its last request
    patience: float = FIRST_PATIENCE

    @property
    def num_open(self) -> int:
        """Its requests that are not answered yet."""
        return len(self.sent_s)

    @property
    def answer_s(self) -> float | None:
        """The measured time for each answer under its load; None before the first."""
        return self.busy_s / self.recent_responses if self.recent_responses else None

    def begin(self, now_s: float) -> None:
        """A request was sent to it."""
        if not self.sent_s:
            self.since_s = now_s
        self.sent_s.append((now_s, not self.sent_s))

    def end(self, now_s: float, has_response: bool) -> None:
        """A prediction was answered, about in order; or a request says nothing of its speed."""
        if not has_response:
            self.sent_s.pop()
            return
        sent_s, was_alone = self.sent_s.popleft()
        seconds = max(now_s - sent_s, 1e-9)
        self.alone_s = min(seconds, (self.alone_s + seconds) / 2 if was_alone else self.alone_s)
        self.slowdown += 0.1 * (seconds / self.alone_s - self.slowdown)
        self.busy_s = DECAY * self.busy_s + now_s - self.since_s
        self.recent_responses = DECAY * self.recent_responses + 1
        self.since_s = now_s
        self.num_answered += 1

    def expected_s(self, unmeasured_s: float) -> float:
        """The time of its next request; a new replica gets one at once."""
        if (answer_s := self.answer_s) is None:
            return self.num_open * unmeasured_s
        return max(self.alone_s, (self.num_open + 1) * answer_s)

    def try_again(self) -> None:
        """Let its next answer count far more than all before."""
        self.patience = min(2 * self.patience, MAX_PATIENCE)
        self.busy_s, self.recent_responses = 0.1 * (self.answer_s or 0.0), 0.1


@dataclass
class Routing:
    """The replicas that can answer, by name.

    >>> routing = Routing()
    >>> routing.join("fast"), routing.join("slow")
    (None, None)
    >>> for name, seconds in {"fast": 1.0, "slow": 4.0}.items():
    ...     routing.loads[name].begin(0.0)
    ...     routing.loads[name].end(seconds, has_response=True)
    >>> chosen = []
    >>> for _ in range(5):
    ...     chosen.append(routing.choose())
    ...     routing.loads[chosen[-1]].begin(4.0)
    >>> chosen
    ['fast', 'fast', 'fast', 'slow', 'fast']
    """

    loads: dict[str, ReplicaLoad] = field(default_factory=dict)

    def join(self, name: str) -> None:
        """A replica can answer from now on."""
        self.loads[name] = ReplicaLoad()

    def leave(self, name: str) -> None:
        """A replica is gone."""
        self.loads.pop(name, None)

    def choose(self, avoid: Collection[str] = ()) -> str | None:
        """The replica that would answer first; one to `avoid` only if there is no other."""
        loads = {name: load for name, load in self.loads.items() if name not in avoid} or self.loads
        if len(loads) < 2:
            return next(iter(loads), None)
        fastest_s = min(load.answer_s or 1.0 for load in loads.values())
        times_s = {name: load.expected_s(fastest_s) for name, load in loads.items()}
        chosen = _cheapest(loads, times_s)
        for name, load in loads.items():
            if name != chosen and not load.num_open and load.answer_s is not None:
                load.passed_over_s += times_s[chosen] / (len(loads) - 1)
                if load.passed_over_s > load.patience * times_s[name]:
                    load.try_again()
                    chosen = name
                    break
        loads[chosen].passed_over_s = 0.0
        return chosen


def _cheapest(loads: Mapping[str, ReplicaLoad], times_s: Mapping[str, float]) -> str:
    slowdowns = {name: load.slowdown if load.num_open else 1.0 for name, load in loads.items()}
    has_room = min(slowdowns.values()) <= MAX_ROOM_SLOWDOWN

    def cost(name: str) -> tuple[float, int]:
        return times_s[name] * (slowdowns[name] if has_room else 1.0), loads[name].num_open

    return min(loads, key=cost)
