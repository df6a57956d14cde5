"""The schema of one column of a table: its type, how it is written, and its encoding."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import pairwise
from typing import Annotated

from pydantic import BeforeValidator, Field, model_validator

from coterie.config.fields import Flag, JobSection
from coterie.errors import JobError


def _as_text(found: object) -> object:
    """Accept the numbers and booleans that YAML makes of unquoted names."""
    return str(found) if isinstance(found, int | float) else found


Name = Annotated[str, BeforeValidator(_as_text), Field(min_length=1)]
Number = Annotated[float, Field(strict=True, allow_inf_nan=False)]


class ColumnSpec(JobSection):
    """An input column of a table. It has `bins` if it holds numbers, and otherwise `categories`.

    >>> ColumnSpec(name="age", bins=[0, 18, 100]).num_features
    3
    """

    name: Name
    """The name of the column in the header."""
    bins: Annotated[list[Number], Field(min_length=2)] | None = None
    """The increasing edges of the bins, such as `[0, 100]`. Each bin becomes one input that rises
    from 0 to 1 across it, so a number beyond the edges counts as the nearest edge."""
    fill: Number | None = None
    """The number that replaces a missing value. The default is the middle of the range."""
    categories: Annotated[list[Name], Field(min_length=1)] | None = None
    """The values that each get their own input."""
    other: Flag = False
    """Whether the training data may have values that `categories` does not list."""

    @property
    def num_features(self) -> int:
        """The number of model inputs, including the one that marks a missing value."""
        return len(self.bins) if self.bins else len(self.categories or ()) + 1

    @model_validator(mode="after")
    def _check_type(self) -> ColumnSpec:
        if (self.bins is None) == (self.categories is None):
            raise JobError(
                f"The column {self.name} needs either `bins`, such as [0, 100], or `categories`, "
                "such as [red, green]. Give it one of the two."
            )
        if self.other if self.bins else self.fill is not None:
            key, needed = ("other", "categories") if self.bins else ("fill", "bins")
            raise JobError(f"`{key}` needs `{needed}`. Remove it from the column {self.name}.")
        if any(low >= high for low, high in pairwise(self.bins or ())):
            raise JobError(f"The `bins` of {self.name} must increase. Sort them, without repeats.")
        check_unique(self.categories or (), f"the `categories` of {self.name}")
        return self


def check_unique(names: Iterable[str], where: str) -> None:
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        raise JobError(f"{repeated[0]!r:.60} occurs twice in {where}. Remove one of them.")
