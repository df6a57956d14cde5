"""Aggregation rules for `Reduce`, such as `Reduce(Median())` and `Reduce(TrimmedMean(2))`.

A rule holds its arguments, and `coterie.combine` does the arithmetic. Robust rules tolerate wrong
values but not wrong weights, so use `Reduce(..., weighted=False)` if agents could lie about their
number of samples. Shape suffixes: N values of a row, M rows.
"""

from __future__ import annotations

import abc
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from coterie import combine
from coterie.errors import StrategyError
from coterie.sync.transforms import format_arguments, is_count, is_number

if TYPE_CHECKING:
    from torch import Tensor

MIN_VOTERS = 3  # of two agents, neither can be outvoted


@dataclass(frozen=True, repr=False)
class AggregationRule(abc.ABC):
    """The base class of the rules that combine several updates into one.

    Subclasses are frozen dataclasses, so that they can be compared and sent, and print as the
    expression that makes them.

    >>> TrimmedMean(2), TrimmedMean(2) == TrimmedMean(2)
    (TrimmedMean(2), True)
    """

    coordinatewise: ClassVar[bool]  # whether each value depends on its own column only
    linear: ClassVar[bool] = False  # whether it is a sum with weights known beforehand

    @property
    def min_members(self) -> int:
        """The smallest number of agents that the rule works with. The default is three."""
        return MIN_VOTERS

    @abc.abstractmethod
    def combine(self, rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
        """Combine updates into one.

        Args:
            rows: M finite vectors of shape (N,), sorted by agent.
            weight_M: The weight of each row. Rows with a weight of zero are ignored.

        Returns:
            A new vector of shape (N,).

        Raises:
            TrainingError: If there are too few rows.
        """

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(format_arguments(self))})"


@dataclass(frozen=True, repr=False)
class Mean(AggregationRule):
    """The weighted mean, which is the best choice when all agents can be trusted.

    >>> import torch
    >>> Mean().combine([torch.tensor([1.0]), torch.tensor([4.0])], [2, 1])
    tensor([2.])
    """

    coordinatewise: ClassVar[bool] = True
    linear: ClassVar[bool] = True

    @property
    def min_members(self) -> int:
        return 1

    def combine(self, rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
        return combine.mean(rows, weight_M)


@dataclass(frozen=True, repr=False)
class Median(AggregationRule):
    """The coordinate-wise weighted median (Yin et al. 2018). It tolerates a faulty minority.

    >>> import torch
    >>> Median().combine([torch.tensor([v]) for v in (1.0, 2.0, 9e9)], [1, 1, 1])
    tensor([2.])
    """

    coordinatewise: ClassVar[bool] = True

    def combine(self, rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
        return combine.median(rows, weight_M)


@dataclass(frozen=True, repr=False)
class TrimmedMean(AggregationRule):
    """The coordinate-wise trimmed mean (Yin et al. 2018). It needs `2 * trim + 1` agents.

    Args:
        trim: The number of smallest and of largest values to drop in each coordinate.

    Raises:
        StrategyError: If `trim` is not a non-negative integer.

    >>> TrimmedMean(2).min_members
    5
    """

    trim: int = 1
    coordinatewise: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not _is_nonnegative_int(self.trim):
            raise StrategyError(
                f"{self} needs a non-negative integer for the values to drop on each side, as in "
                "TrimmedMean(1)."
            )

    @property
    def min_members(self) -> int:
        return 2 * self.trim + 1

    def combine(self, rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
        return combine.trimmed_mean(rows, weight_M, self.trim)


@dataclass(frozen=True, repr=False)
class Krum(AggregationRule):
    """Krum selects the update that is closest to the others (Blanchard et al. 2017).

    Args:
        faulty: The number of faulty agents to tolerate. The rule needs `2 * faulty + 3` agents.

    Raises:
        StrategyError: If `faulty` is not a non-negative integer.

    >>> Krum(), Krum(2).min_members
    (Krum(), 7)
    """

    faulty: int = 1
    coordinatewise: ClassVar[bool] = False

    def __post_init__(self) -> None:
        _check_faulty(self, self.faulty)

    @property
    def min_members(self) -> int:
        return 2 * self.faulty + 3

    def combine(self, rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
        return combine.krum(rows, weight_M, self.faulty)


@dataclass(frozen=True, repr=False)
class MultiKrum(AggregationRule):
    """Multi-Krum averages the updates with the best Krum scores (Blanchard et al. 2017).

    Args:
        faulty: The number of faulty agents to tolerate. The rule needs `2 * faulty + 3` agents.
        keep: The number of updates to average. By default, all but `faulty` are kept.

    Raises:
        StrategyError: If `faulty` is negative, or `keep` is not a positive integer.

    >>> MultiKrum(2, keep=3), MultiKrum(2).min_members, MultiKrum(1, keep=9).min_members
    (MultiKrum(2, 3), 7, 9)
    """

    faulty: int = 1
    keep: int | None = None
    coordinatewise: ClassVar[bool] = False

    def __post_init__(self) -> None:
        _check_faulty(self, self.faulty)
        if self.keep is not None and not is_count(self.keep):
            raise StrategyError(
                f"In {self}, `keep` must be a positive integer, as in MultiKrum(1, keep=3). Leave "
                "it out to keep all but the faulty updates."
            )

    @property
    def min_members(self) -> int:
        return max(2 * self.faulty + 3, self.keep or 1)

    def combine(self, rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
        return combine.multi_krum(rows, weight_M, self.faulty, self.keep)


@dataclass(frozen=True, repr=False)
class CentredClip(AggregationRule):
    """Centred clipping limits each update's pull on the result (Karimireddy et al. 2021).

    The paper carries the centre over between rounds. Rules have no memory here, so each round
    starts from the coordinate-wise median.

    Args:
        radius: The largest distance from the centre that counts. The default is the median
            distance.
        num_steps: The number of iterations that move the centre.

    Raises:
        StrategyError: If `radius` or `num_steps` is not positive.

    >>> CentredClip(), CentredClip(2.0, num_steps=1)
    (CentredClip(), CentredClip(2.0, 1))
    """

    radius: float | None = None
    num_steps: int = 3
    coordinatewise: ClassVar[bool] = False

    def __post_init__(self) -> None:
        if self.radius is not None and not (is_number(self.radius) and self.radius > 0):
            raise StrategyError(
                f"The radius in {self} must be a positive number. Leave it out to use the median "
                "distance."
            )
        if not is_count(self.num_steps):
            raise StrategyError(
                f"The number of steps in {self} must be a positive integer, as in "
                "CentredClip(num_steps=3)."
            )

    def combine(self, rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
        return combine.centred_clip(rows, weight_M, self.radius, self.num_steps)


@dataclass(frozen=True, repr=False)
class Kin(AggregationRule):
    """A mean that also weights each update by its similarity to the others.

    Agents whose data differ from the rest count less. This is not a defence against attacks. It
    needs three agents, because two are always equally similar to each other.

    >>> Kin(), Kin().linear
    (Kin(), False)
    """

    coordinatewise: ClassVar[bool] = False

    def combine(self, rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
        return combine.kin(rows, weight_M)


def _is_nonnegative_int(value: object) -> bool:
    return is_count(value) or (value == 0 and type(value) is int)


def _check_faulty(rule: AggregationRule, faulty: object) -> None:
    if not _is_nonnegative_int(faulty):
        name = type(rule).__name__
        raise StrategyError(
            f"{rule} needs a non-negative integer for the number of faulty agents, as in {name}(1)."
        )
