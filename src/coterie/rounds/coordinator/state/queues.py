"""The samples in the agents' queues under timed rounds.

The ledger counts a queued sample as free until a round commits it. Queues are therefore neither
logged nor saved, and closing one cannot lose a sample.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

from coterie.cluster.transport.control.messages import RoundReport
from coterie.cluster.transport.control.timed_messages import (
    LeaseScaling,
    QueuedLease,
    QueueProgress,
)
from coterie.leases import Span, count_positions, merge_spans, subtract_spans

SPEED_SMOOTHING = 0.5
SPEED_UNIT_PER_S = 2.0**-64  # A running total of floats would collect rounding errors.


@dataclass
class AgentQueue:
    """What the coordinator knows about one agent's queue."""

    id: str
    samples_per_s: float  # a guess until the first lease is finished
    held: dict[int, tuple[Span, ...]] = field(default_factory=dict)  # uncommitted, by epoch
    unfinished: deque[QueuedLease] = field(default_factory=deque)
    num_leases: int = 0
    num_held: int = 0
    num_waiting: int = 0  # the samples of the unfinished leases
    has_failed: bool = False
    is_closed: bool = False  # by the agent, after a round has reported its failure
    chunks_sent_s: float = -math.inf

    @property
    def num_trained(self) -> int:
        """The samples that the agent is known to have trained since the last committed round."""
        return max(0, self.num_held - self.num_waiting)

    @property
    def awaits_round(self) -> bool:
        """Whether the agent takes its next step only after an exchange."""
        return bool(self.num_trained and self.unfinished and self.unfinished[-1].waits)

    def record(self, progress: QueueProgress) -> None:
        """Record the agent's finished leases and its speed."""
        self.has_failed |= progress.has_failed
        while self.unfinished and self.unfinished[0].number < progress.num_finished:
            self.num_waiting -= count_positions(self.unfinished.popleft().spans)
        if progress.num_samples and progress.seconds > 1e-9:
            weight = 1.0 if progress.num_finished == 1 else SPEED_SMOOTHING
            measured_per_s = progress.num_samples / progress.seconds
            self.samples_per_s += weight * (measured_per_s - self.samples_per_s)


class Queues:
    """All open queues, and the timing of their rounds. Change a queue only within `changing`."""

    def __init__(self) -> None:
        self.by_agent: dict[str, AgentQueue] = {}
        self.shares: Mapping[str, int] = {}  # the agents' batch sizes
        self.strategy = ""
        self.scaling: LeaseScaling | None = None
        self.max_round_samples = math.inf
        self.num_opened = 0
        self.is_closing = False  # while their last round is exchanged
        self.round_began_s = 0.0
        self.reports: dict[str, RoundReport] = {}  # of the newest round
        self.exchange_s = 0.0  # the duration of the last exchange, on the agent that came last
        self.pause_s = 0.0  # for which it has stopped that agent's steps
        self.exchange_version = 0  # of the group that has made that exchange
        self._unleased: dict[int, tuple[Span, ...]] = {}
        self.num_held = 0
        self.num_trained = 0  # the samples that are trained, but not committed
        self.num_waiting = 0  # the queued samples that working agents still have to train
        self._num_speed_units = 0

    @contextmanager
    def changing(self, name: str) -> Iterator[AgentQueue]:
        """Yield an agent's queue, and update the totals afterwards."""
        queue = self.by_agent[name]
        self._count(queue, -1)
        try:
            yield queue
        finally:
            self._count(queue, 1)

    def _count(self, queue: AgentQueue, sign: int) -> None:
        self.num_held += sign * queue.num_held
        self.num_trained += sign * queue.num_trained
        self.num_waiting += 0 if queue.has_failed else sign * queue.num_waiting
        self._num_speed_units += sign * math.ceil(queue.samples_per_s / SPEED_UNIT_PER_S)

    @property
    def samples_per_s(self) -> float:
        """The speed of all agents together."""
        return self._num_speed_units * SPEED_UNIT_PER_S

    @property
    def step_s(self) -> float:
        """The mean duration of a local step."""
        return sum(self.shares.values()) / self.samples_per_s

    @property
    def samples_per_step(self) -> float:
        """The samples of the group for each step of an agent, weighted like its updates."""
        speeds = {n: each.samples_per_s for n, each in self.by_agent.items() if n in self.shares}
        if not speeds:
            return sum(self.shares.values())
        weighted = sum(per_s**2 / self.shares[name] for name, per_s in speeds.items())
        return sum(speeds.values()) ** 2 / weighted

    def unleased(self, free: Mapping[int, tuple[Span, ...]]) -> dict[int, tuple[Span, ...]]:
        """Return those of the ledger's free positions that are in no queue, by epoch."""
        for epoch in free.keys() - self._unleased.keys():
            held = [span for queue in self.by_agent.values() for span in queue.held.get(epoch, ())]
            self._unleased[epoch] = subtract_spans(free[epoch], held)
        self._unleased = {epoch: self._unleased[epoch] for epoch in sorted(free)}
        return self._unleased

    def open(self, name: str, group_version: int, samples_per_s: float) -> AgentQueue:
        """Give an agent an empty queue. No two coordinators use the same group version."""
        self.num_opened += 1
        self.by_agent[name] = AgentQueue(f"{group_version}.{self.num_opened}", samples_per_s)
        self._count(self.by_agent[name], 1)
        self._unleased = {}
        return self.by_agent[name]

    def add(self, name: str, lease: QueuedLease) -> None:
        """Append a lease of positions that `unleased` has returned."""
        epoch = lease.data_epoch
        self._unleased[epoch] = subtract_spans(self._unleased[epoch], lease.spans)
        with self.changing(name) as queue:
            queue.held[epoch] = merge_spans([*queue.held.get(epoch, ()), *lease.spans])
            queue.unfinished.append(lease)
            queue.num_leases += 1
            queue.num_held += count_positions(lease.spans)
            queue.num_waiting += count_positions(lease.spans)

    def check(self, epoch: int, trained: Mapping[str, tuple[Span, ...]]) -> None:
        """Raise ValueError if an agent is said to have trained samples that its queue lacks."""
        if not self.by_agent:  # A restarted coordinator does not know the queues.
            return
        for name, spans in trained.items():
            queue = self.by_agent.get(name)
            if queue is None or subtract_spans(spans, queue.held.get(epoch, ())):
                raise ValueError(f"the samples of {name} were not leased")

    def commit(self, epoch: int, trained: Mapping[str, tuple[Span, ...]]) -> None:
        """Remove committed samples from the queues."""
        for name in trained.keys() & self.by_agent.keys():
            with self.changing(name) as queue:
                queue.num_held -= count_positions(trained[name])
            if rest := subtract_spans(queue.held.pop(epoch, ()), trained[name]):
                queue.held[epoch] = rest

    def close(self, name: str) -> AgentQueue:
        """Let others have a queue's samples. No open round may be about to commit them."""
        self._unleased = {}
        self._count(self.by_agent[name], -1)
        return self.by_agent.pop(name)
