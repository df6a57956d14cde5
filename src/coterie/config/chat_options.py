"""How the records of fine-tuning data are to be read."""

from __future__ import annotations

import operator
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from typing import Annotated, Final, Literal, NamedTuple

from pydantic import Field, StrictBool, StrictInt, StrictStr

from coterie.errors import JobError

ColumnRole = Literal[
    "messages",
    "prompt",
    "context",
    "reasoning",
    "response",
    "system",
    "tools",
    "text",
    "chosen",
    "rejected",
]
DATA_VERSION: Final = 5
USUAL_TOKENS: Final = 1024  # of a piece of a long text, and of an example that has not been read
SYSTEM_PROMPT: Final = "default_system_prompt"  # an option that every chat template takes
OptionValue = bool | int | float | str | list[str]
TemplateOptions = dict[
    Annotated[str, Field(pattern=r"^[A-Za-z_][A-Za-z0-9_]*$")],
    StrictBool
    | StrictInt
    | Annotated[float, Field(strict=True, allow_inf_nan=False)]
    | StrictStr
    | list[StrictStr],
]

_CONDITION = re.compile(r"\s*([^<>=!]*[^<>=!\s])\s*(>=|<=|!=|==?|>|<)\s*([^<>=\s].*?)\s*")
_DECIMAL_COMMA = re.compile(r"-?(0,\d+|\d+,(\d\d?|\d{4,}))")  # 1,234 can be read in two ways.
_ORDERS = {">=": operator.ge, "<=": operator.le, ">": operator.gt, "<": operator.lt}


class Vision(NamedTuple):
    """Where the processor of a model with a vision encoder is loaded from."""

    name: str
    revision: str | None = None
    trust_remote_code: bool = False


@dataclass(frozen=True)
class ChatOptions:
    """The keys of `LanguageModelSpec` that describe the records."""

    columns: Mapping[ColumnRole, str] = field(default_factory=dict)
    keep: Sequence[str] = ()
    ignore: Sequence[str] = ()
    data_version: int = DATA_VERSION
    has_former_prompts: bool = False  # as runs with a `data_version` below 3 were trained
    template_date: date | None = None
    vision: Vision | None = None  # Without it, a record's `images` are a field like any other.
    splits_by_content: bool = True
    truncates: bool = True  # Otherwise, a conversation beyond the limit is a bad record.


DEFAULT_OPTIONS = ChatOptions()


@dataclass(frozen=True)
class Condition:
    """A comparison of a field with a value.

    >>> [Condition.parse("rating>=4").holds(value) for value in (5, "4.0", "4,5", 3)]
    [True, True, True, False]
    """

    path: str
    comparison: str
    value: float | str

    @classmethod
    def parse(cls, text: str) -> Condition:
        """Read a condition, or raise ValueError."""
        found = _CONDITION.fullmatch(text)
        if not found or (found[2] in _ORDERS and isinstance(_comparable(found[3]), str)):
            raise ValueError(
                f"{text!r} is not a condition. Write it in quotes, as in 'rating>=4' or "
                "'label=good'."
            )
        return cls(found[1], found[2], _comparable(found[3]))

    def holds(self, value: object) -> bool:
        """Return whether a field's value meets the condition."""
        found = _comparable(value)
        if order := _ORDERS.get(self.comparison):
            if isinstance(found, str):
                raise JobError(
                    f"The field `{self.path}` is {value!r:.40}, but --keep compares it with a "
                    "number. Correct the value, or leave it empty to skip the response."
                )
            return bool(order(found, self.value))
        return (found == self.value) != (self.comparison == "!=")


def _comparable(value: object) -> float | str:
    """Make a value from JSON equal to its spelling in a table."""
    text = str(value).strip().lower()
    if _DECIMAL_COMMA.fullmatch(text):
        text = text.replace(",", ".")
    try:
        return float({"true": "1", "false": "0"}.get(text, text))
    except ValueError:
        return text
