"""The `task` section for a table, which declares how each column becomes the model's input.

Nothing is fitted during a run. Every agent, guest and server therefore encodes a record in the same
way, whatever other records it has.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import pairwise
from typing import Annotated, Literal

from pydantic import BeforeValidator, Field, model_validator

from coterie.config.fields import CallableRef, Flag, JobSection, Positive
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
        _check_unique(self.categories or (), f"the `categories` of {self.name}")
        return self


class TableSpec(JobSection):
    """Classification or regression on a table. `coterie train FILE --label COLUMN` writes this.

    >>> TableSpec(train="a.csv", label="rent", columns=[{"name": "area", "bins": [0, 9]}]).scores
    ('r2', 'negative_rmse')
    """

    kind: Literal["table"] = "table"
    """Selects a task that trains on a table."""
    train: str
    """The CSV or Parquet file with the training data, relative to `root`."""
    test: str | None = None
    """The file on which the model is evaluated. By default a part of `train` is held out."""
    holdout: Annotated[float, Field(strict=True, gt=0, lt=1)] = 0.2
    """The fraction of `train` that is held out if there is no `test`."""
    label: Name
    """The column to predict. Rows in which it is missing are skipped with a warning."""
    classes: Annotated[list[Name], Field(min_length=2)] | None = None
    """The values of the label, in the order of the model's outputs. Without them, the label is a
    number."""
    label_mean: Number = 0.0
    """The mean of a numeric label, which is added to the network's output."""
    label_std: Positive = 1.0
    """The standard deviation of a numeric label, by which the network's output is multiplied."""
    columns: Annotated[list[ColumnSpec], Field(min_length=1)]
    """The input columns. Other columns of the file are ignored."""
    model: CallableRef = CallableRef(call="coterie.tasks.tabular:network")
    """A function of `(num_inputs, num_outputs)` that returns a `torch.nn.Module`. The default is a
    multilayer perceptron with the arguments `width`, `depth` and `dropout`."""

    @property
    def scores(self) -> tuple[str, ...]:
        return ("accuracy", "balanced_accuracy") if self.classes else ("r2", "negative_rmse")

    @property
    def column_names(self) -> tuple[str, ...]:
        """The names of the input columns."""
        return tuple(column.name for column in self.columns)

    @model_validator(mode="after")
    def _check_names(self) -> TableSpec:
        _check_unique([*self.column_names, self.label], "`columns` and `label`")
        _check_unique(self.classes or (), "`classes`")
        if self.classes and (self.label_mean, self.label_std) != (0, 1):
            raise JobError("`label_mean` and `label_std` do not apply to `classes`. Remove them.")
        if self.test is not None and self.holdout != TableSpec.model_fields["holdout"].default:
            raise JobError("Nothing is held out if `test` is set. Remove `holdout` or `test`.")
        return self


def _check_unique(names: Iterable[str], where: str) -> None:
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        raise JobError(f"{repeated[0]!r:.60} occurs twice in {where}. Remove one of them.")
