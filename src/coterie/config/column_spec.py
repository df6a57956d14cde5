"""The schema of one column of a table: its type, how it is written, and its encoding."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Annotated, Any, Literal

from pydantic import (
    BeforeValidator,
    Field,
    SerializerFunctionWrapHandler,
    model_serializer,
    model_validator,
)

from coterie.config.fields import Flag, JobSection
from coterie.errors import JobError


def _as_text(found: object) -> object:
    """Accept the numbers and booleans that YAML makes of unquoted names."""
    return str(found) if isinstance(found, int | float) else found


Name = Annotated[str, BeforeValidator(_as_text), Field(min_length=1)]
Number = Annotated[float, Field(strict=True, allow_inf_nan=False)]
ColumnType = Literal["number", "category", "date", "time", "text", "ignored"]
DateOrder = Literal["ymd", "dmy", "mdy", "md"]
DatePart = Literal["month", "day", "weekday", "hour", "minute"]
DecimalMark = Literal[".", ","]
Period = Literal["year", "quarter", "month", "week"]

DEFAULT_BUCKETS = 1 << 16
DEFAULT_WIDTH = 16
DEFAULT_TOKENS = 128
UNTYPED_KEYS = ("bins", "fill", "categories")
KEYS_BY_TYPE = {
    "number": ("bins", "fill", "unit", "decimal"),
    "category": ("categories", "other", "buckets", "width", "factors"),
    "date": ("order", "language", "first_year", "period", "utc", "utc_offsets_h", "parts", "years"),
    "time": ("utc_offsets_h", "parts"),
    "text": ("buckets", "width", "max_tokens", "subwords"),
}
DEFAULT_PARTS: dict[str, tuple[DatePart, ...]] = {
    "date": ("month", "weekday", "hour"),
    "time": ("hour", "minute"),
}


class ColumnSpec(JobSection):
    """A column of a table, with its type, the way it is written, and its encoding.

    >>> ColumnSpec(name="age", bins=[0, 18, 100]).kind
    'number'
    """

    name: Name
    """The name of the column in the header."""
    type: ColumnType | None = None
    """What the column holds. The default is `number` with `bins`, and `category` with
    `categories`."""
    missing: list[Name] | None = None
    """Further marks for a missing value, besides empty cells and common marks such as `NA`."""
    unit: Name | None = None
    """The currency, percent sign or other unit that may accompany a number."""
    decimal: DecimalMark | None = None
    """The decimal mark, which decides what a number such as 1,250 means."""
    bins: Annotated[list[Number], Field(min_length=2)] | None = None
    """The increasing edges of the bins, such as `[0, 100]`. Each bin becomes one input that rises
    from 0 to 1 across it, so a number beyond the edges counts as the nearest edge."""
    fill: Number | None = None
    """The number that replaces a missing value. The default is the middle of the range."""
    categories: Annotated[list[Name], Field(min_length=1)] | None = None
    """The values that each get their own input."""
    other: Flag = False
    """Whether the training data may have values that `categories` does not list."""
    buckets: Annotated[int, Field(strict=True, ge=2, le=1 << 20)] | None = None
    """The number of embeddings into which words, or categories that are not listed, are hashed.
    The default is 65,536 for a text, and for a category without `categories`."""
    width: Annotated[int, Field(strict=True, ge=1, le=256)] | None = None
    """The size of each embedding. The default is 16."""
    factors: Annotated[int, Field(strict=True, ge=1, le=256)] | None = None
    """The rank of a matrix factorisation among the columns that have this key, such as users and
    items. Each of the `categories` then gets a vector instead of its own input."""
    max_tokens: Annotated[int, Field(strict=True, ge=4, le=8192)] | None = None
    """The number of distinct words, or of a pretrained model's tokens, after which a text is
    truncated. The default is 128."""
    subwords: Flag | None = None
    """Whether parts of words get embeddings too, so that related forms share what is learned."""
    order: DateOrder | None = None
    """The order of day, month and year. Dates such as 2024-01-31 and 31 Jan 2024 are accepted with
    any order. With `md`, the dates need no year, and any year is ignored."""
    language: Annotated[str, Field(pattern=r"^[a-z]{2,3}(_[A-Za-z]{2,4})?$")] | None = None
    """The language of the names of months, such as `de`. English names are always accepted."""
    first_year: Annotated[int, Field(strict=True, ge=1000, le=9900)] | None = None
    """The earliest year that two digits can mean. The default is 1969, so that 68 means 2068."""
    period: Period | None = None
    """Accepts periods such as 2024, 2024Q1, 202401 or the ISO week 2024-W05 as their first day."""
    utc: Flag | None = None
    """Whether times are converted to UTC. By default, they are read as they are written."""
    utc_offsets_h: list[Number] | None = None
    """The time zones of the training data, as offsets from UTC. A time in another zone is
    refused if the model reads the hour."""
    parts: list[DatePart] | None = None
    """The parts that are one-hot encoded. The default is the month, weekday and hour of a date,
    and the hour and minute of a time."""
    years: Annotated[list[Number], Field(min_length=2)] | None = None
    """The edges of the bins for a date's trend, such as `[2023, 2023.5, 2024]`."""

    @property
    def kind(self) -> ColumnType:
        """The column's type, whether it is declared or implied."""
        return self.type or ("number" if self.bins else "category")

    @property
    def num_buckets(self) -> int:
        """The number of embeddings, which is 0 if nothing is hashed."""
        needs_buckets = self.kind in ("text", "category") and not self.categories
        return self.buckets or (DEFAULT_BUCKETS if needs_buckets else 0)

    @property
    def date_parts(self) -> Sequence[DatePart]:
        """The parts of a date or time that the model reads."""
        return DEFAULT_PARTS.get(self.kind, ()) if self.parts is None else self.parts

    @model_serializer(mode="wrap")
    def _without_unset(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Keep the job of a wide table small, and that of a stored run unchanged."""
        kept = () if self.type else UNTYPED_KEYS
        return {key: each for key, each in dump(self).items() if each is not None or key in kept}

    @model_validator(mode="after")
    def _check_type(self) -> ColumnSpec:
        if self.type == "ignored":
            return self
        if self.type is None and (self.bins is None) == (self.categories is None):
            raise JobError(
                f"The column {self.name} needs either `bins`, such as [0, 100], or `categories`, "
                "such as [red, green]. Give it one of the two, or a `type` such as text."
            )
        for kind, keys in KEYS_BY_TYPE.items():
            for key in (key for key in keys if key not in KEYS_BY_TYPE[self.kind]):
                if getattr(self, key) != ColumnSpec.model_fields[key].default:
                    raise JobError(
                        f"`{key}` needs `type: {kind}`. Remove it from the column {self.name}."
                    )
        return self._check_encoding()

    def _check_encoding(self) -> ColumnSpec:
        if self.kind == "number" and not self.bins:
            raise JobError(f"The column {self.name} has no `bins`. Add them, such as [0, 100].")
        if self.parts == [] and not self.years:
            raise JobError(f"The column {self.name} has no `parts`. Add one, such as hour.")
        if self.kind == "time" and set(self.date_parts) - {"hour", "minute"}:
            raise JobError(f"A time has only an hour and a minute. Correct `parts` of {self.name}.")
        for key in ("bins", "years"):
            if any(low >= high for low, high in pairwise(getattr(self, key) or ())):
                raise JobError(
                    f"The `{key}` of {self.name} must increase. Sort them, without repeats."
                )
        check_unique(self.categories or (), f"the `categories` of {self.name}")
        return self


def is_compact(columns: Iterable[ColumnSpec]) -> bool:
    """Check whether the model reads codes. Without any `type`, it reads the expanded features."""
    return any(column.type or column.buckets or column.factors for column in columns)


def check_unique(names: Iterable[str], where: str) -> None:
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        raise JobError(f"{repeated[0]!r:.60} occurs twice in {where}. Remove one of them.")
