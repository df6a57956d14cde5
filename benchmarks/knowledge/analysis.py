"""Computes gains, times to an accuracy and the quality of groupings from learning curves.

Accuracies are fractions, and gains are percentage points.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping
from dataclasses import asdict, dataclass
from itertools import combinations, pairwise
from statistics import fmean
from typing import Any

Groups = Iterable[Iterable[Hashable]]
NEARLY = 0.99  # the last percent of a curve's best value is mostly noise


@dataclass(frozen=True)
class Curve:
    """The accuracy of each task of one arm, evaluated every few steps.

    >>> curve = Curve((10, 20, 30), (1.0, 2.0, 3.0), ((0.5, 0.3), (0.7, 0.5), (0.6, 0.5)), 0)
    >>> curve.means(), curve.best(), curve.peak()
    ([0.4, 0.6, 0.55], 0.6, (0.7, 0.5))
    """

    steps: tuple[int, ...]
    cpu_s: tuple[float, ...]  # training and sharing, without evaluations
    accuracies: tuple[tuple[float, ...], ...]  # by evaluation and task
    num_bytes: int  # total sent and received

    @classmethod
    def read(cls, told: Mapping[str, Any]) -> Curve:
        """Restore a curve from a result file.

        >>> Curve.read(Curve((1,), (0.5,), ((0.1,),), 3).write()).num_bytes
        3
        """
        return cls(
            tuple(told["steps"]),
            tuple(told["cpu_s"]),
            tuple(tuple(each) for each in told["accuracies"]),
            told["num_bytes"],
        )

    def write(self) -> dict[str, Any]:
        return asdict(self)

    def means(self) -> list[float]:
        return [round(fmean(each), 12) for each in self.accuracies]

    def best(self) -> float:
        """Return the best mean accuracy over tasks, by which every arm is judged."""
        return max(self.means())

    def peak(self) -> tuple[float, ...]:
        """Return each task's accuracy at the point of the best mean."""
        return self.accuracies[self.means().index(self.best())]

    def first(self, level: float) -> tuple[int, float] | None:
        """Return the steps and CPU seconds until the mean first reached a level, or None.

        >>> curve = Curve((10, 20), (1.5, 3.0), ((0.5,), (0.7,)), 0)
        >>> curve.first(0.6), curve.first(0.8)
        ((20, 3.0), None)
        """
        for steps, cpu_s, mean in zip(self.steps, self.cpu_s, self.means(), strict=True):
            if mean >= level:
                return steps, cpu_s
        return None


def tuned(arms: Mapping[str, Curve], way: str = "alone") -> Curve:
    """Return the curve of a method at its better learning rate.

    >>> low, high = (Curve((1,), (1.0,), ((each,),), 0) for each in (0.4, 0.5))
    >>> tuned({"alone": low, "alone, fast": high, "trunk": high}).best()
    0.5
    """
    tried = [arm for name, arm in arms.items() if name in (way, f"{way}, fast")]
    return max(tried, key=Curve.best)


def gain(ours: Curve, alone: Curve) -> float:
    """Return the gain of the best mean accuracy over that of the baseline.

    >>> round(gain(Curve((1,), (1.0,), ((0.5,),), 0), Curve((1,), (1.0,), ((0.4,),), 0)), 6)
    10.0
    """
    return 100 * (ours.best() - alone.best())


def worst_gain(ours: Curve, alone: Curve) -> float:
    """Return the smallest gain of any task.

    >>> two = [Curve((1,), (1.0,), (each,), 0) for each in ((0.5, 0.9), (0.4, 0.95))]
    >>> round(worst_gain(*two), 6)
    -5.0
    """
    return 100 * min(a - b for a, b in zip(ours.peak(), alone.peak(), strict=True))


def sooner(ours: Curve, alone: Curve, part: float = NEARLY) -> tuple[float, float] | None:
    """Return the steps and CPU time to `part` of the baseline's best, relative to the baseline.

    The result is None if the arm never reached that accuracy.

    >>> alone = Curve((10, 20), (1.0, 2.0), ((0.5,), (0.7,)), 0)
    >>> sooner(Curve((10, 20), (1.5, 3.0), ((0.7,), (0.7,)), 0), alone)
    (0.5, 0.75)
    """
    level = part * alone.best()
    reached, own = ours.first(level), alone.first(level)
    if reached is None or own is None:
        return None
    return reached[0] / own[0], reached[1] / own[1]


def same_groups(found: Groups, true: Groups) -> bool:
    """Return whether two groupings are equal, ignoring order.

    >>> same_groups([(3, 2), (0, 1)], [(0, 1), (2, 3)]), same_groups([(0, 1, 2)], [(0, 1), (2,)])
    (True, False)
    """
    return {frozenset(group) for group in found} == {frozenset(group) for group in true}


def pairs_right(found: Groups, true: Groups) -> float:
    """Compute the Rand index of two groupings.

    >>> pairs_right([(0, 1, 2, 3)], [(0,), (1, 2, 3)])
    0.5
    """

    def groups_of(told: Groups) -> dict[Hashable, int]:
        return {member: number for number, group in enumerate(told) for member in group}

    one, other = groups_of(found), groups_of(true)
    pairs = combinations(other, 2)
    return fmean((one[i] == one[j]) == (other[i] == other[j]) for i, j in pairs)


def largest_gap(likeness: Mapping[str, Mapping[str, float]]) -> list[tuple[str, ...]]:
    """Group tasks by single linkage, cutting at the largest gap between similarities.

    >>> rows = {"a": {"b": 0.9, "c": 0.1}, "b": {"a": 0.9, "c": 0.1}, "c": {"a": 0.0, "b": 0.1}}
    >>> largest_gap(rows)
    [('a', 'b'), ('c',)]
    """
    pairs = {
        pair: (likeness[pair[0]][pair[1]] + likeness[pair[1]][pair[0]]) / 2
        for pair in combinations(likeness, 2)
    }
    ordered = sorted(pairs.values())
    _, cut = max((after - before, after) for before, after in pairwise(ordered))
    group = {name: {name} for name in likeness}
    for (one, other), value in pairs.items():
        if value >= cut and group[one] is not group[other]:
            joined = group[one] | group[other]
            group.update(dict.fromkeys(joined, joined))
    return sorted({tuple(sorted(each)) for each in group.values()})
