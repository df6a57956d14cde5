"""The built-in rewards, which give 1 to a right response and 0 to any other."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from fractions import Fraction
from pathlib import Path
from typing import Any

from coterie.config.installed import require_package
from coterie.config.text_encoding import parse_text
from coterie.errors import JobError, quoted

Check = Callable[[str, Any], bool]  # gets the response's text and the record's answer

WITH_ANSWER, WITH_ARGUMENT = ("exact", "number"), ("regex", "schema")
MAX_DIGITS = 400
_UNSIGNED = r"(?:\d{1,3}(?:,\d{3})+(?!\d)|\d+)(?:\.\d+)?|(?<![\w.])\.\d+"
_NUMBER = re.compile(rf"((?<![\w)])-[$€£]?)?({_UNSIGNED})(?:/(\d+))?((?:[eE][-+]?\d{{1,3}})?)")
_FRACTION = re.compile(r"\\[dt]?frac\{(\d+)\}\{(\d+)\}")
_BOXED = re.compile(r"\\boxed\{((?:[^{}]|\{[^{}]*\})*)\}")
_FORMULA = re.compile(r"\\(?![$%])|[\^√π]")
_DECIMAL_COMMA = re.compile(r"-?(0,\d+|\d+,(\d\d?|\d{4,}))")
_FENCED = re.compile(r"```(?:json)?\s*(.*?)\s*```", re.DOTALL)


def is_built_in(name: str) -> bool:
    """Return whether a reward is not a function of the user's."""
    return name.partition(":")[0] in (*WITH_ANSWER, *WITH_ARGUMENT)


def built_in(name: str, root: Path) -> Check:
    """Return the check that a reward such as `number` or `regex:PATTERN` stands for."""
    kind, _, argument = name.partition(":")
    if bool(argument) != (kind in WITH_ARGUMENT):
        raise JobError(
            f"The reward {name!r} is malformed. Write exact, number, regex:PATTERN or schema:FILE."
        )
    if kind == "regex":
        try:
            pattern = re.compile(argument, re.DOTALL)
        except re.error as error:
            raise JobError(
                f"{argument!r} is no regular expression ({error}). Correct it."
            ) from None
        return lambda text, answer: pattern.fullmatch(text.strip()) is not None
    if kind == "schema":
        return _schema_check(root / argument)
    if kind == "number":
        return lambda text, answer: final_number(text) == expected_number(answer)
    return lambda text, answer: text.strip() == expected_text(answer)


def check_answer(name: str, answer: Any) -> None:
    """Raise JobError if a reward needs a record's answer, but cannot use it."""
    if name in WITH_ANSWER and answer is None:
        raise JobError(
            f"The reward `{name}` needs the right answer, but the record has none. Add the field "
            "`answer`, or name your own with --columns response=NAME."
        )
    if name in WITH_ANSWER:
        (expected_number if name == "number" else expected_text)(answer)


def expected_text(answer: Any) -> str:
    """Return the text that a right response has."""
    if isinstance(answer, list | dict):
        raise JobError(
            f"The answer {answer!r:.60} is not a text. Write it as one, or use your own reward."
        )
    return (answer if isinstance(answer, str) else json.dumps(answer)).strip()


def final_number(text: str) -> Fraction | None:
    """Return the last number in a text, or in its last `\\boxed{}`.

    >>> [str(final_number(each)) for each in ("7-15 = -8.", "$1,200.50", "\\\\boxed{3/4} of 8")]
    ['-8', '2401/2', '3/4']
    """
    if not (numbers := _NUMBER.findall(_final_part(text))):
        return None
    sign, digits, divisor, exponent = numbers[-1]
    if len(digits + divisor) > MAX_DIGITS or not int(divisor or 1):
        return None
    return (-1 if sign else 1) * Fraction(digits.replace(",", "") + exponent) / int(divisor or 1)


def expected_number(answer: Any) -> Fraction:
    """Return the number that a record's answer ends with, or raise JobError if that is unclear."""
    text = expected_text(answer).rpartition("####")[2].strip()  # GSM8K marks its results so.
    if _DECIMAL_COMMA.fullmatch(text):
        text = text.replace(",", ".")
    part, number = _final_part(text), final_number(text)
    is_sentence = len(part.split()) > 2 and not _BOXED.search(text)
    if (
        number is None
        or _FORMULA.search(part)
        or (len(_NUMBER.findall(part)) > 1 and not is_sentence)
    ):
        raise JobError(
            f"The answer {text[-60:]!r} is not a single number, which the reward `number` needs. "
            "Correct it, remove the record, or use your own reward function."
        )
    return number


def _final_part(text: str) -> str:
    boxed = _BOXED.findall(text)
    return (
        _FRACTION.sub(r"\1/\2", boxed[-1] if boxed else text).replace("−", "-").replace("{,}", ",")
    )


def _schema_check(path: Path) -> Check:
    require_package("jsonschema", "the reward `schema`")
    import jsonschema
    import referencing

    try:
        schema = parse_text(path.read_bytes(), "the schema", json.loads)
        kind = jsonschema.validators.validator_for(schema)
        kind.check_schema(schema)
    except (OSError, ValueError, TypeError, jsonschema.SchemaError) as error:
        raise JobError(f"{path} is no JSON Schema ({quoted(error):.200}). Correct it.") from None
    # With an empty registry, a reference to another host is an error instead of a download.
    validator = kind(schema, registry=referencing.Registry())

    def check(text: str, answer: Any) -> bool:
        fenced = _FENCED.fullmatch(text.strip())
        try:
            value = json.loads(fenced[1] if fenced else text, parse_constant=int)  # refuses NaN
        except (ValueError, RecursionError):
            return False
        return bool(validator.is_valid(value))

    return check
