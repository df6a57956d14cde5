"""The built-in rewards, which give 1 to a right response and 0 to any other."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from itertools import accumulate
from pathlib import Path
from typing import Any

from coterie.config.installed import require_package
from coterie.config.text_encoding import parse_text
from coterie.data.features.text_tokens import UNSPACED
from coterie.data.tables.cell_amounts import in_unit, join_compounds
from coterie.errors import JobError, quoted

# It gets the response's text and the record's answer, and returns None if it cannot judge them.
Check = Callable[[str, Any], bool | None]

WITH_ANSWER = ("exact", "number")
WITH_ARGUMENT = ("regex", "schema")
MAX_DIGITS = 400
_UNSIGNED = r"(?:\d{1,3}(?:,\d{3})+(?!\d)|\d+)(?:\.\d+)?|(?<![\w.])\.\d+"
_NUMBER = re.compile(
    rf"((?<![\w)\uff09])-[$€£¥]?)?({_UNSIGNED})(?:/(\d+))?((?:[eE][-+]?\d{{1,3}})?)"
)
_FRACTION = re.compile(r"\\[dt]?frac(?:\{(-?\d+)\}|(\d))(?:\{(\d+)\}|(\d))")
_BOXED = re.compile(r"\\boxed\s*\{")
# The signs and units of LaTeX that leave a number's value unchanged
_DECORATION = re.compile(
    r"\^\{?\\circ\}?|\\(?:text(?:bf)?|math(?:rm|bf)|mbox)\b|\\[$%!,;()\[\]]|[{}]"
)
_FORMULA = re.compile(
    r"[\\^√π²³·<>±\N{MULTIPLICATION SIGN}]"
    r"|\d[xyzikn]\b|\b[a-z][-+/]\d"  # variables
    r"|[-+/]\s|[\w)][+/]\D"  # operators
    r"|\d-(?!\w)|\(\d+\)"  # the negative numbers of accountants
)
_EQUATION = re.compile(
    r"(?!.*[a-zA-Z]{2})[^=]*(?:\d[xyz](?! ?\d)|[xyz]\^)[^=]*=[^=]*"
)  # 5x - 7y = 0
_RESULT = re.compile(r"=|(?i:answer(?: is)?:|answer is)|答案[是为為:]+|答えは")
_DECIMAL_COMMA = re.compile(r"-?(0,\d+|\d+,(\d\d?|\d{4,}))")
_DECIMAL_POINT = re.compile(r"-?(0\.\d+|\d+\.(\d\d?|\d{4,}))")
_ONE_SEPARATOR = re.compile(r"-?[1-9]\d{0,2}[,.]\d{3}")
# The full-width comma stays, because it usually ends a clause.
_SPELLINGS = str.maketrans(
    "\u2212\u2013\ufe63\uff0d\uff0b\uff0e\uff0f\uff1a\uff1d\uffe5\u066b\u066c", "----+./:=¥.,"
)
_WIDE_GROUP = re.compile(r"(?<=[\uff10-\uff19])\uff0c(?=[\uff10-\uff19]{3}(?!\d))")
_LETTER = rf"[{UNSPACED}\uac00-\ud7af]"  # Korean attaches its particles without a space too.
_RANGE = re.compile(rf"(?<=\d)({_LETTER}{{1,2}})-(?=[\d.]+\1)")  # 3月-5月
_MINUS_WORD = re.compile(r"(?<![\d胜勝正])(?:[负負]|零下|マイナス|영하|마이너스) ?(?=\d)")
_PARTS_OF = re.compile(r"(?<![\d.])(\d+) ?(?:分之|分の|분의) ?(\d+)(?!\.?\d)")  # 3分之1 is 1/3.
_WORD_BORDER = re.compile(rf"(?<={_LETTER})(?=[-a-z])|(?<=[a-z])(?={_LETTER})")
_WITH_MAGNITUDE = re.compile(r"(?<![\d.])\d+(?:,\d{3})*(?:\.\d+)? ?(?:[千百]?[万萬만]亿?|[亿億억])")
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
        return _has_number
    return lambda text, answer: text.strip() == expected_text(answer)


def _has_number(text: str, answer: Any) -> bool | None:
    """Compare numbers. 3万 is 30000, or 3 if the other side leaves the 万 to the question."""
    if is_symbolic(answer):
        return None
    expected = expected_text(answer)
    full_text, full_answer = _multiplied(text), _multiplied(expected)
    in_full = final_number(full_text), expected_number(full_answer)
    as_written = final_number(text), expected_number(expected)
    has_two_magnitudes = all(a != b for a, b in zip(in_full, as_written, strict=True))
    return in_full[0] == in_full[1] or (as_written[0] == as_written[1] and not has_two_magnitudes)


def _multiplied(text: str) -> str:
    return _WITH_MAGNITUDE.sub(lambda found: in_unit(found[0], ""), _western(text))


def _western(text: str) -> str:
    """Write the signs of other scripts in ASCII, and set them apart from the words before them."""
    if text.isascii():
        return text
    text = join_compounds(_WIDE_GROUP.sub(",", text.translate(_SPELLINGS)))
    text = _PARTS_OF.sub(r"\2/\1", text)
    return _WORD_BORDER.sub(" ", _MINUS_WORD.sub(" -", _RANGE.sub(r"\1~", text)))


def check_answer(name: str, answer: Any) -> None:
    """Raise JobError if a reward needs a record's answer, but cannot use it."""
    if name in WITH_ANSWER and answer is None:
        raise JobError(
            f"The reward `{name}` needs the right answer, but the record has none. Add the field "
            "`answer`, or name your own with --columns response=NAME."
        )
    if name in WITH_ANSWER:
        expected_text(answer)


def is_symbolic(answer: Any) -> bool:
    """Return whether a record's answer is a text that the reward `number` cannot judge."""
    if answer is None or isinstance(answer, list | dict):
        return False  # `check_answer` refuses these.
    try:
        expected_number(answer)
    except JobError:
        return True
    return False


def possible_lists(answers: Sequence[Any]) -> set[str]:
    """Return the answers such as -2,1, if others show that a comma may separate two numbers.

    >>> possible_lists(["-2,1", "0.25", "3, 5, 7"]), possible_lists(["-2,1", "3, 5, 7"])
    ({'-2,1'}, set())
    """
    texts = [str(each).strip() for each in answers]
    has_points = any(_DECIMAL_POINT.fullmatch(text) for text in texts)
    has_lists = has_points and any("," in text and is_symbolic(text) for text in texts)
    return {*filter(_DECIMAL_COMMA.fullmatch, texts)} if has_lists else set()


def check_separators(answers: Mapping[str, Any]) -> None:
    """Refuse answers such as 1,125 if others have a decimal comma. The keys are their places."""
    texts = {place: expected_text(answer) for place, answer in answers.items()}
    decimal = next(filter(_DECIMAL_COMMA.fullmatch, texts.values()), None)
    for place, text in texts.items() if decimal else ():
        if _ONE_SEPARATOR.fullmatch(text):
            raise JobError(
                f"The answer {text!r} in {place} may have a decimal or a thousands separator, "
                f"because another one is {decimal!r}. Write all numbers with a decimal point."
            )


def expected_text(answer: Any) -> str:
    """Return the text that a right response has."""
    if isinstance(answer, list | dict):
        raise JobError(
            f"The answer {answer!r:.60} is not a text. Write it as one, or use your own reward."
        )
    return (json.dumps(answer) if isinstance(answer, bool) else str(answer)).strip()


def final_number(text: str) -> Fraction | None:
    """Return the last number in a text, or in its last `\\boxed{}`.

    >>> [str(final_number(each)) for each in ("7-15 = -8.", "$1,200.50", "\\\\boxed{3/4} of 8")]
    ['-8', '2401/2', '3/4']
    """
    boxed = _last_boxed(text)
    if boxed is not None:
        return _only_number(boxed)
    return _value(numbers[-1]) if (numbers := _NUMBER.findall(_plain(text))) else None


def _only_number(text: str) -> Fraction | None:
    """Return the result that a text states, unless it is a formula or several numbers."""
    result = _DECORATION.sub("", _RESULT.split(_plain(text))[-1])
    is_choice = len(re.findall(r"\b[a-z]\s*=", text)) > 1 and re.search(r",|\bor\b", text)
    numbers = _NUMBER.findall(result)
    if len(numbers) != 1 or _FORMULA.search(result) or is_choice:
        return None
    return _value(numbers[0])


def _value(parts: tuple[str, ...]) -> Fraction | None:
    sign, digits, divisor, exponent = parts
    if len(digits + divisor) > MAX_DIGITS or not int(divisor or 1):
        return None
    return (-1 if sign else 1) * Fraction(digits.replace(",", "") + exponent) / int(divisor or 1)


def expected_number(answer: Any) -> Fraction:
    """Return the number that a record's answer ends with, or raise JobError if that is unclear."""
    text = expected_text(answer).rpartition("####")[2].strip()  # GSM8K marks its results so.
    if _DECIMAL_COMMA.fullmatch(text):
        text = text.replace(",", ".")
    boxed = _last_boxed(text)
    result = text if boxed is None else boxed
    if (number := _only_number(result)) is None or _EQUATION.fullmatch(result):
        raise JobError(
            f"The answer {text[-60:]!r} is not a single number, which the reward `number` needs. "
            "Correct it, remove the record, or use your own reward function."
        )
    return number


def _last_boxed(text: str) -> str | None:
    """Return the content of the last `\\boxed{}`, which is empty if the box is cut off."""
    *before, last = _BOXED.split(text)
    if not before:
        return None
    depths = accumulate((each == "{") - (each == "}") for each in last)
    return last[: next((n for n, depth in enumerate(depths) if depth < 0), 0)]


def _plain(text: str) -> str:
    """Write the fractions, signs and separators of LaTeX and of other scripts as ASCII does."""

    def fraction(found: re.Match[str]) -> str:
        is_mixed = text[: found.start()][-1:].isdigit()
        return " " * is_mixed + "/".join(filter(None, found.groups()))

    plain = _western(_FRACTION.sub(fraction, text))
    return re.sub(r"\{,\}|,\\!\s*|(?<=\d)\\,(?=\d{3})", ",", plain).replace("\\$", "$")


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
    if isinstance(schema, dict) and schema and schema.keys().isdisjoint(kind.VALIDATORS):
        raise JobError(
            f"{path} has no keyword of JSON Schema, so it would accept any JSON. Describe the "
            "response with keywords such as `type` and `properties`."
        )
    # With an empty registry, a reference to another host is an error instead of a download.
    validator = kind(schema, registry=referencing.Registry())

    def check(text: str, answer: Any) -> bool:
        fenced = _FENCED.fullmatch(text.strip())
        try:
            value = json.loads(fenced[1] if fenced else text, parse_constant=int)  # refuses NaN
        except ValueError, RecursionError:
            return False
        return bool(validator.is_valid(value))

    return check
