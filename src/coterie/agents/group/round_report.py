"""What a member did since its last report to the coordinator."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from coterie.agents.group.contribution import RoundWork
from coterie.transport.control.messages import RoundReport

MIN_TIMING_S = 0.1  # from the end of one timing to the end of the next, at least
NUM_REPORTED_TIMINGS = 2  # two that agree are trusted

ComputeTiming = tuple[int, int, float]  # samples, steps, seconds


@dataclass
class PendingReport:
    """What was done since the last report."""

    first_round: int = 0
    last_round: int = 0
    cohort: tuple[str, ...] = ()
    num_samples: int = 0
    num_steps: int = 0
    loss_sum: float = 0.0
    compute_s: float = 0.0
    exchange_s: float = 0.0
    gap_s: float = 0.0
    started_at_s: float = 0.0
    digest: int | None = None
    norms: tuple[float, float, float, float, float] | None = None  # see RoundReport
    edits_gradients: bool = False  # see RoundReport
    compute_timings: list[ComputeTiming] = field(default_factory=list)
    _timing_began_s: float = 0.0  # the last of them
    _timing_ended_s: float = 0.0

    @property
    def _is_short(self) -> bool:
        duration_s = self._timing_ended_s - self._timing_began_s
        return bool(self.compute_timings) and duration_s < MIN_TIMING_S

    def add_compute_time(self, samples: int, steps: int, seconds: float, now_s: float) -> None:
        """Record what was computed until now, apart from the last timing if that is long enough.

        >>> report = PendingReport(started_at_s=1.0)
        >>> for now_s in (1.05, 1.2, 1.35):
        ...     report.add_compute_time(8, 1, 0.05, now_s)
        >>> report.compute_timings
        [(16, 2, 0.1), (8, 1, 0.05)]
        """
        timing = samples, steps, seconds
        if self._is_short:
            self.compute_timings[-1] = _merge_timings(self.compute_timings[-1], timing)
        else:
            self._timing_began_s = (
                self._timing_ended_s if self.compute_timings else self.started_at_s
            )
            self.compute_timings.append(timing)
        self._timing_ended_s = now_s

    def add_step_time(self, seconds: float) -> None:
        """Add the time of an optimizer step to the last timing."""
        self.compute_s += seconds
        if self.compute_timings:
            self.compute_timings[-1] = _merge_timings(self.compute_timings[-1], (0, 0, seconds))

    def _latest_timings(self) -> tuple[ComputeTiming, ...]:
        """The last timings; a short one is merged into the one before it."""
        if self._is_short and len(self.compute_timings) > 1:
            *before, last, short = self.compute_timings
            return (*before, _merge_timings(last, short))[-NUM_REPORTED_TIMINGS:]
        return tuple(self.compute_timings[-NUM_REPORTED_TIMINGS:])

    def can_include(self, round_number: int, cohort: tuple[str, ...]) -> bool:
        """Whether a round may share this report: it follows the last one, with the same members.

        >>> PendingReport(1, 2, ("a", "b")).can_include(3, ("a",))
        False
        """
        if not self.last_round:
            return True
        are_same = cohort == self.cohort or set(cohort) == set(self.cohort)
        return round_number == self.last_round + 1 and are_same

    def add_round(self, work: RoundWork, cohort: tuple[str, ...]) -> None:
        """Add a round that was committed together with `cohort`."""
        self.add_empty_round(work.round, cohort)
        self.num_samples += work.num_samples
        self.num_steps += work.num_steps
        self.loss_sum += work.loss_sum
        self.compute_s += work.compute_s
        self.exchange_s += work.exchange_s

    def add_empty_round(self, round_number: int, cohort: tuple[str, ...]) -> None:
        """Add a round in which this member learned nothing."""
        self.first_round = self.first_round or round_number
        self.last_round, self.cohort = round_number, cohort

    def to_message(
        self, group_version: int, get_granted_cores: Callable[[], float | None] = lambda: None
    ) -> RoundReport | None:
        """The report, with the cores that are granted now; None if no round was committed.

        >>> PendingReport().to_message(group_version=1) is None
        True
        """
        if not self.last_round:
            return None
        return RoundReport(
            group_version=group_version,
            first_round=self.first_round,
            last_round=self.last_round,
            cohort=self.cohort,
            num_samples=self.num_samples,
            num_steps=self.num_steps,
            loss=self.loss_sum / max(1, self.num_samples),
            compute_s=max(0.0, self.compute_s),  # differences of clocks may be just below 0
            exchange_s=max(0.0, self.exchange_s),
            regroup_gap_s=self.gap_s,
            digest=self.digest,
            norms=self.norms,
            compute_timings=tuple((n, k, max(0.0, s)) for n, k, s in self._latest_timings()),
            cores=get_granted_cores(),
            edits_gradients=self.edits_gradients,
        )


def _merge_timings(one: ComputeTiming, other: ComputeTiming) -> ComputeTiming:
    return one[0] + other[0], one[1] + other[1], one[2] + other[2]
