"""Measures the achieved throughput of each plan, and of the baselines that it is compared with."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median, median_high

NUM_RECENT_REPORTS = 20  # in the current throughput

StepTiming = tuple[int, float]  # batch size and seconds of a step


@dataclass
class Throughput:
    """The samples and rounds that were committed in some amount of time."""

    num_samples: int = 0
    num_rounds: int = 0
    seconds: float = 0.0
    evaluation_s: float = 0.0  # the part of `seconds` in which training waited for evaluations

    def add(self, num_samples: int, num_rounds: int, seconds: float) -> None:
        self.num_samples += num_samples
        self.num_rounds += num_rounds
        self.seconds += seconds

    @property
    def samples_per_s(self) -> float | None:
        """The samples per second, or None before anything was timed."""
        return self.num_samples / self.seconds if self.seconds else None

    @property
    def training_samples_per_s(self) -> float | None:
        """The samples per second without evaluations, or None before anything was timed."""
        training_s = self.seconds - self.evaluation_s
        return self.num_samples / training_s if training_s > 0 else None


@dataclass
class MemberTimings:
    """The timings that an agent has reported since the last plan. Medians suppress slow outliers.

    >>> timings = MemberTimings()
    >>> for step_s in (1.0, 9.0, 1.2):
    ...     timings.add(batch=8, step_s=step_s, sync_s=0.5)
    >>> timings.batch, timings.step_s, timings.sync_s
    (8, 1.2, 0.5)
    """

    num_steps: int = 0
    _reports: list[tuple[int, float, float]] = field(default_factory=list)
    _step_timings: list[StepTiming] = field(default_factory=list)

    def add(
        self,
        batch: int,
        step_s: float,
        sync_s: float,
        num_steps: int = 1,
        step_timings: Sequence[StepTiming] = (),
    ) -> None:
        """Add a report with its mean batch size, step time and synchronisation time."""
        self._reports.append((batch, step_s, sync_s))
        self._step_timings += step_timings or [(batch, step_s)]
        self.num_steps += num_steps

    @property
    def num_reports(self) -> int:
        return len(self._reports)

    def latest_steps(self, num: int) -> list[StepTiming]:
        return self._step_timings[-num:]

    def latest_syncs_s(self, num: int) -> list[float]:
        """Return the synchronisation times of the last `num` reports."""
        return [sync_s for _, _, sync_s in self._reports[-num:]]

    def latest_report(self) -> MemberTimings:
        """Return a copy that holds only the last report."""
        return MemberTimings(_reports=self._reports[-1:], _step_timings=self._step_timings[-1:])

    @property
    def batch(self) -> int:
        """The median batch size."""
        return median_high(batch for batch, _, _ in self._reports)

    @property
    def step_s(self) -> float:
        """The median seconds of a step, without waiting."""
        return median(step_s for _, step_s, _ in self._reports)

    @property
    def sync_s(self) -> float:
        """The median seconds of a synchronisation, including the wait for other agents."""
        return median(sync_s for _, _, sync_s in self._reports)

    @property
    def shortest_sync_s(self) -> float:
        """The synchronisation time of the report with the least waiting."""
        return min(sync_s for _, _, sync_s in self._reports)


@dataclass
class ThroughputMeter:
    """Adds up the intervals between commits, except those in which the conditions changed.

    >>> meter = ThroughputMeter()
    >>> meter.begin("ours", decision=1)
    >>> for now_s in range(3):
    ...     meter.record(float(now_s), num_samples=50 * now_s, num_rounds=now_s)
    >>> meter.by_arm["ours"].samples_per_s, meter.by_decision[1].num_rounds
    (50.0, 2)
    """

    by_arm: dict[str, Throughput] = field(default_factory=lambda: defaultdict(Throughput))
    by_decision: dict[int, Throughput] = field(default_factory=lambda: defaultdict(Throughput))
    arm: str = ""
    decision: int = 0
    _last: tuple[float, int, int] | None = None
    _pending_evaluation_s: float = 0.0  # since the last record
    _recent: deque[tuple[int, int, float]] = field(
        default_factory=lambda: deque(maxlen=NUM_RECENT_REPORTS)
    )

    def begin(self, arm: str, decision: int) -> None:
        """Attribute the following intervals to this arm and plan."""
        if arm != self.arm:
            self._recent.clear()
        self.arm = arm
        self.decision = decision
        self._last = None

    def note_evaluation(self, seconds: float) -> None:
        """Record that training waited for an evaluation in the current interval."""
        self._pending_evaluation_s += seconds

    def record(self, now_s: float, num_samples: int, num_rounds: int) -> None:
        """Record the total samples and rounds that the run has committed."""
        if self._last is not None:
            last_s, last_samples, last_rounds = self._last
            interval = (num_samples - last_samples, num_rounds - last_rounds, now_s - last_s)
            self._recent.append(interval)
            self.by_arm[self.arm].add(*interval)
            self.by_arm[self.arm].evaluation_s += self._pending_evaluation_s
            if self.arm != "equal":
                self.by_decision[self.decision].add(*interval)
                self.by_decision[self.decision].evaluation_s += self._pending_evaluation_s
        self._last = (now_s, num_samples, num_rounds)
        self._pending_evaluation_s = 0.0

    def recent_samples_per_s(self) -> float | None:
        """Return the recent throughput, or None until this arm has been timed."""
        seconds = sum(s for _, _, s in self._recent)
        return sum(n for n, _, _ in self._recent) / seconds if seconds else None

    def median_round_s(self) -> float:
        """Return the median duration of recent rounds, or 0 if there are none."""
        return median(s / max(1, n) for _, n, s in self._recent) if self._recent else 0.0
