"""Finds agents whose updates deviate from the others', and computes a weight for them.

Two statistics identify a faulty agent, regardless of its batch share and gradient noise. The first
is the norm of its update relative to the median, corrected for its batch size. The second is its
alignment, the dot product with the mean of the other updates, which is negative if it opposes them.

The alignment is noisy, so it takes many updates to name an agent. An opposed agent therefore also
checks its gradient against its own loss, which takes three steps. See `training.gradient_check`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from statistics import fmean, median, stdev

HISTORY_LENGTH = 40  # reports
MIN_NORM_REPORTS, MIN_ALIGNMENT_REPORTS = 3, 8  # reports needed to judge an agent
MIN_INDEPENDENT_STEPS = 10  # Momentum makes closer updates alike, which would look significant.
MIN_COMPARED_MEMBERS = 3  # if two agents differ, either could be faulty
MAX_NORM_RATIO = 3.0  # larger updates, relative to the median, are down-weighted
OPPOSED_DEVIATIONS = -6.0  # standard errors: practically impossible by chance
OPPOSED_COSINE = -0.05  # Compression alone can make updates that are pure noise slightly opposed.
RECENT_COSINE = -0.25  # A few reports are judged more often, so they must oppose more clearly.
REVERSED_COSINE = -0.5  # Such an update counts even if it closely follows another.
MIN_TRUST = 1 / 16  # members with less weight are excluded


@dataclass(frozen=True)
class UpdateNorms:
    """The squared norms of an agent's update and of the aggregate, and their dot product."""

    own_sq: float
    agreed_sq: float
    dot_product: float
    num_samples: float  # in the member's update
    weight_fraction: float  # of the total weight

    @property
    def alignment(self) -> float:
        """The dot product with the others' part of the aggregate."""
        return self.dot_product - self.weight_fraction * self.own_sq

    @property
    def cosine_with_others(self) -> float:
        """The cosine with the mean of the other updates."""
        weight = self.weight_fraction
        others_sq = self.agreed_sq - 2 * weight * self.dot_product + weight * weight * self.own_sq
        product = math.sqrt(self.own_sq * max(0.0, others_sq))
        return self.alignment / product if product > 0 else 0.0


@dataclass
class Exclusion:
    """When an agent's exclusion ends, which is 0 once it has ended, and how long it lasts."""

    until_s: float
    wait_s: float


@dataclass
class UpdateStats:
    """Statistics of an agent's recent updates."""

    _norms: deque[float] = field(default_factory=lambda: deque(maxlen=HISTORY_LENGTH))
    _alignments: deque[float] = field(default_factory=lambda: deque(maxlen=HISTORY_LENGTH))
    _cosines: deque[float] = field(default_factory=lambda: deque(maxlen=HISTORY_LENGTH))
    _num_skipped_steps: float = math.inf
    num_samples: float = 1.0
    cosine: float = 0.0  # between the last update and the aggregate
    norm_ratio: float = 0.0  # the last update's norm over the aggregate's

    def add(self, norms: UpdateNorms, num_local_steps: float = math.inf) -> None:
        """Add an update. Those of very short rounds do not all count for the direction."""
        self.num_samples = norms.num_samples
        self._norms.append(math.sqrt(norms.own_sq))
        norm_product = math.sqrt(norms.own_sq * norms.agreed_sq)
        self.cosine = norms.dot_product / norm_product if norm_product > 0 else 0.0
        self.norm_ratio = math.sqrt(norms.own_sq / norms.agreed_sq) if norms.agreed_sq > 0 else 0.0
        cosine = norms.cosine_with_others
        self._num_skipped_steps += num_local_steps
        if self._num_skipped_steps >= MIN_INDEPENDENT_STEPS or cosine < REVERSED_COSINE:
            self._num_skipped_steps = 0.0
            self._alignments.append(norms.alignment)
            self._cosines.append(cosine)

    def keep_last_norm(self) -> None:
        """Forget the sizes of all earlier updates."""
        while len(self._norms) > 1:
            self._norms.popleft()

    @property
    def norm(self) -> float | None:
        """The median norm of the updates, or None after too few reports."""
        return median(self._norms) if len(self._norms) >= MIN_NORM_REPORTS else None

    @property
    def has_enough_reports(self) -> bool:
        """Whether there are enough reports to judge its direction."""
        return len(self._alignments) >= MIN_ALIGNMENT_REPORTS

    @property
    def alignment(self) -> float:
        """The mean dot product with the updates of the others."""
        return fmean(self._alignments)

    @property
    def mean_cosine(self) -> float:
        """The mean cosine with the updates of the others."""
        return fmean(self._cosines)

    def is_opposed(self, usual_cosine: float = 0.0) -> bool:
        """Whether all its updates, or the latest ones, significantly oppose those of the others.

        Cosines are compared, because the updates grow quickly while an agent pushes the model away.
        """
        if not self.has_enough_reports:
            return False
        cosines = [each - usual_cosine for each in self._cosines]
        recent = cosines[-MIN_ALIGNMENT_REPORTS:]
        return _is_below(cosines, OPPOSED_COSINE) or _is_below(recent, RECENT_COSINE)


def _is_below(cosines: list[float], limit: float) -> bool:
    error = stdev(cosines) / math.sqrt(len(cosines))
    return fmean(cosines) < min(OPPOSED_DEVIATIONS * error, limit)


def find_outliers(
    stats_by_member: Mapping[str, UpdateStats], has_dynamic_steps: bool = False
) -> dict[str, tuple[float, str]]:
    """Return a weight between 0 and 1 and a reason for each agent whose updates deviate.

    With dynamic steps, norms are compared per sample, because faster agents take more steps.

    >>> stats = {name: UpdateStats() for name in "abc"}
    >>> for name, own in (("a", 4.0), ("b", 4.0), ("c", 400.0)):
    ...     for _ in range(MIN_NORM_REPORTS):
    ...         stats[name].add(UpdateNorms(own, 4.0, 1.0, 8, 1 / 3))
    >>> find_outliers(stats)
    {'c': (0.0625, "its updates are 10 times as large as the others'")}
    """
    comparable = {name: each for name, each in stats_by_member.items() if each.norm is not None}
    if len(comparable) < MIN_COMPARED_MEMBERS:
        return {}
    outliers: dict[str, tuple[float, str]] = {}
    typical_norm = median(_comparable_norm(each, has_dynamic_steps) for each in comparable.values())
    typical_samples = median(each.num_samples for each in comparable.values())
    for name, each in comparable.items():
        noise_factor = (
            1.0 if has_dynamic_steps else math.sqrt(max(1.0, typical_samples / each.num_samples))
        )
        norm = _comparable_norm(each, has_dynamic_steps)
        norm_ratio = norm / (typical_norm * noise_factor) if typical_norm > 0 else 1.0
        if norm_ratio > MAX_NORM_RATIO:
            trust = 2.0 ** math.floor(2 * math.log2(MAX_NORM_RATIO / norm_ratio))
            outliers[name] = (
                trust,
                f"its updates are {norm_ratio:.3g} times as large as the others'",
            )
    # Near a minimum, all agents undo each other's noise, so all of them look a little opposed.
    usual_cosine = min(0.0, median(each.mean_cosine for each in comparable.values()))
    opposed = [name for name, each in comparable.items() if each.is_opposed(usual_cosine)]
    if 0 < len(opposed) < len(comparable):
        # Exclude only the worst agent, since it can make healthy ones look opposed too.
        worst = min(opposed, key=lambda name: comparable[name].alignment)
        outliers[worst] = (0.0, "its updates point away from the others'")
    return outliers


def _comparable_norm(stats: UpdateStats, has_dynamic_steps: bool) -> float:
    assert stats.norm is not None
    return stats.norm / (stats.num_samples if has_dynamic_steps else 1.0)
