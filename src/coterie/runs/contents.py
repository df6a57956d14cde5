"""Summaries of whole datasets and frozen weights, by which machines compare their copies."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, FiniteFloat

NUM_SUMS = 251  # A prime, so that each sum covers all columns of a table.
MAX_NAME_CHARS = 200
MAX_ROUNDING = 1e-3  # of a sum, relative to the norm of its values
MIN_CHANGE = 1e-5  # The rounding of a few values changes a sum by less.
ROUNDING_SPREAD = 20.0  # the largest difference that rounding gives, relative to the median


class Content(BaseModel):
    """A digest of exact values, and random sums of floating-point values.

    Machines may round differently when they compute such values, so these have no digest. Each
    value is in one of the sums, on a scale that is linear below 1 and logarithmic above.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    digest: Annotated[str, Field(max_length=64)]
    sums: Annotated[tuple[FiniteFloat, ...], Field(max_length=NUM_SUMS)] = ()
    norm: FiniteFloat = 0.0  # of the values in an average sum

    def matches(self, other: Content) -> bool:
        """Return whether two copies differ by no more than rounding.

        Rounding moves all sums a little, so one sum that moves much further holds an edited value.

        >>> own = Content(digest="", sums=(1.0, 2.0, 3.0), norm=50.0)
        >>> own.matches(Content(digest="", sums=(1.001, 2.001, 2.999), norm=50.0))
        True
        >>> own.matches(Content(digest="", sums=(1.001, 2.0, 3.0), norm=50.0))
        False
        """
        if self.digest != other.digest or len(self.sums) != len(other.sums):
            return False
        gaps = [abs(one - two) for one, two in zip(self.sums, other.sums, strict=True)] or [0.0]
        rounding = max(MIN_CHANGE, ROUNDING_SPREAD * statistics.median_low(gaps))
        return max(gaps) <= min(rounding, MAX_ROUNDING * max(self.norm, other.norm))


Contents = dict[Annotated[str, Field(max_length=MAX_NAME_CHARS)], Content]


def differing_parts(one: Mapping[str, Content], other: Mapping[str, Content]) -> list[str]:
    """Return the names of the parts that differ. A machine lacks the parts that it receives."""
    return [name for name, part in one.items() if name in other and not part.matches(other[name])]
