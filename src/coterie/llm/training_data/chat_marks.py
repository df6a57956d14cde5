"""Decides from the marks in a record whether its responses may be trained on.

Only a published format or the user gives a mark its meaning. A name that merely suggests a rating
causes a refusal.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any

from coterie.config.chat_options import ChatOptions, Condition
from coterie.errors import JobError
from coterie.llm.training_data.chat_forms import field_name, is_filled, leaves, parse_cell

IN_MESSAGE = "messages."
# The value with which each published flag marks a good response.
GOOD_FLAGS = {
    "label": True,  # TRL's unpaired preferences
    "kto_tag": True,  # LLaMA-Factory
    "messages.train": True,  # Axolotl
    "messages.training": True,
    "messages.loss": True,  # ms-swift
    "messages.masked": False,  # torchtune
}
_PAIR = re.compile(
    r"(chosen|rejected)(_(response|messages|completion|answer|output))?|(non_)?preferred_output"
)
_RATING = re.compile(
    r"(?<![a-z])(is|user)?(label|rating|rated|score|reward|rank|star|grade|quality|feedback|verdict"
    r"|thumbs?(up|down)?|(up|down)?vote|(dis)?liked?|good|bad|(in)?correct(ness)?|wrong|accepted"
    r"|approved|rejected|chosen|preferred|preference|(un)?helpful(ness)?|(un)?desirable|flagged"
    r"|(un)?safe|toxic(ity)?|harmful|kto|weight|mask(ed)?|loss|train(ing|able)?)s?(?![a-z])"
    # Names are in lower case here, so the words of a name in camel case have no boundaries.
    r"|feedback|helpful|verdict|approved|thumbs|(up|down)vote|(?<![a-z])(rating|score|reward)"
)


class PairsFound(JobError):
    """The data holds preference pairs, but the job imitates single responses."""


class Marks:
    """Judges the records of one file, and collects the fields that have no effect."""

    def __init__(self, options: ChatOptions) -> None:
        self._conditions = [(field_name(c.path), c) for c in map(Condition.parse, options.keep)]
        self._declared = {path for path, _ in self._conditions}
        self._ignored = tuple(f"{field_name(name)}." for name in options.ignore)
        self._is_strict = options.data_version > 1
        self.used: set[str] = set()
        self.unused: dict[str, None] = {}
        self.disregarded: dict[str, None] = {}

    def is_ignored(self, path: str) -> bool:
        """Return whether the user has declared that a field has no meaning."""
        return f"{path}.".startswith(self._ignored)

    def refuse_pairs(self, fields: Iterable[tuple[str, Any]]) -> None:
        """Raise JobError if one of the fields holds a half of a preference pair."""
        for path, value in fields if self._is_strict else ():
            is_half = _PAIR.fullmatch(path) and isinstance(value, str | list | dict) and value
            if is_half and path not in self._declared and _flag(value) is None:
                raise PairsFound(
                    f"The field `{path}` belongs to a preference pair, which only a job with the "
                    "section `task.dpo` can use. To read only the chosen responses, name their "
                    "field, as in --columns response=chosen --ignore rejected. Use messages=chosen "
                    "if that field holds the whole conversation."
                )

    def allows_record(self, fields: Mapping[str, Any], has_responses: bool) -> bool:
        """Judge a record by the fields that are not part of its conversation or text."""
        values = [*self._values(fields, "")]
        is_good = not has_responses or self._has_good_flags(values)
        is_kept = self._meets_conditions(values, is_message=False)
        self.unused.update((path, None) for path, _ in values)
        return is_good and is_kept

    def allows_message(self, fields: Mapping[str, Any], is_response: bool) -> bool:
        """Judge a message by its fields other than the role, the text and the tool calls."""
        if not is_response or not (fields or self._conditions):
            return True
        values = [*self._values(fields, "messages")]
        return self._has_good_flags(values) & self._meets_conditions(values, is_message=True)

    @property
    def missing(self) -> set[str]:
        """The fields of conditions that no record has had."""
        return self._declared - self.used

    def _values(self, fields: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, Any]]:
        for path, value in leaves(fields, prefix):
            found = leaves(parse_cell(value), path)
            yield from (each for each in found if not self.is_ignored(each[0]))

    def _meets_conditions(self, values: list[tuple[str, Any]], is_message: bool) -> bool:
        is_met = True
        for path, condition in self._conditions:
            if path.startswith(IN_MESSAGE) == is_message:
                if found := [value for name, value in values if name == path and is_filled(value)]:
                    self.used.add(path)
                is_met &= bool(found) and all(map(condition.holds, found))
        return is_met

    def _has_good_flags(self, values: list[tuple[str, Any]]) -> bool:
        is_good = True
        for path, value in values:
            if path in self._declared or not _may_be_rating(path) or not is_filled(value):
                continue
            if not self._is_strict:
                self.disregarded[path] = None
            elif path in GOOD_FLAGS and (flag := _flag(value)) is not None:
                self.used.add(path)
                is_good &= flag == GOOD_FLAGS[path]
            else:
                raise JobError(
                    f"The field `{path}` is {value!r:.40}, which may mark the response as good or "
                    f"bad. Select the good responses with --keep '{path}=VALUE' or --keep "
                    f"'{path}>=NUMBER'. To use all of them, remove the field or pass "
                    f"--ignore {path}."
                )
        return is_good


@lru_cache(maxsize=4096)
def _may_be_rating(path: str) -> bool:
    return bool(_RATING.search(path)) or path.endswith(("score", "rating"))


def _flag(value: object) -> bool | None:
    """Read a boolean. The numbers 0 and 1 may instead be classes or ranks."""
    return {"true": True, "false": False}.get(str(value).strip().lower())
