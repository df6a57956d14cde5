"""Reads the number in a cell, with either decimal mark."""

from __future__ import annotations

import math
import re

_NUMBER = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)?")
# Indian grouping has pairs of digits before the last three: 12,34,567.
_GROUPED = {
    mark: re.compile(rf"[-+]?[1-9](\d?\d?(\{mark}\d{{3}})+|\d?(\{mark}\d\d)+\{mark}\d{{3}})")
    for mark in ".,"
}
# The usual forms of a number for each decimal mark, in a syntax that Python and Arrow share.
USUAL_NUMBERS = {
    mark: rf"-?([0-9]{{1,30}}|[1-9][0-9]{{0,2}}(\{group}[0-9]{{3}}){{1,9}})(\{mark}[0-9]{{1,30}})?"
    for mark, group in ((".", ","), (",", "."))
}
_USUAL = re.compile("|".join(USUAL_NUMBERS.values()))
_SPACED = re.compile(r"[-+]?\d{1,3}([ '’]\d{3})+([.,]\d*)?")  # 1 234 567
_SPELLINGS = str.maketrans("−\uff0d\uff0b\uff0e\u066b\u00a0\u202f\u2009", "--+..   ")
# Unlike a comma, the full-width and the Arabic separator are never decimal marks.
_LOCAL_GROUPS = re.compile(r"[-+]?\d{1,3}([\uff0c\u066c]\d{3})+(\.\d*)?")
MAX_VALUE_CHARS = 100_000  # A longer cell is not searched for a number, an amount or a date.
_TRUTH = {"true": 1.0, "false": 0.0}
_MISSING = {"nan", "na", "n/a", "#n/a", "null", "none", "?", "-", "\\n", "inf", "-inf", "infinity"}


def readings(cell: str) -> tuple[float | None, float | None]:
    """Return a cell's value with a decimal point and with a decimal comma, or None for each.

    >>> readings("1.234,5"), readings("1.250"), readings("0.250"), readings("3 kg")
    ((None, 1234.5), (1.25, 1250.0), (0.25, None), (None, None))
    """
    if len(cell) > MAX_VALUE_CHARS:
        return None, None
    if cell.isdecimal():
        value = _finite(float(cell))
        return value, value
    text = cell.strip().translate(_SPELLINGS)
    if _SPACED.fullmatch(text) or _LOCAL_GROUPS.fullmatch(text):
        text = re.sub("[ '’\uff0c\u066c]", "", text)
    return _parse(text, ".", ","), _parse(text, ",", ".")


def is_number(cell: str) -> bool:
    """Check whether a cell is a number with either decimal mark."""
    return bool(_USUAL.fullmatch(cell)) or readings(cell) != (None, None)


def is_missing(cell: str) -> bool:
    """Check whether a cell holds a common marker for a missing value, such as NaN."""
    return len(cell) <= MAX_VALUE_CHARS and cell.strip().lower() in _MISSING


def _parse(text: str, decimal: str, group: str) -> float | None:
    whole, mark, fraction = text.partition(decimal)
    if group in whole:
        if not _GROUPED[group].fullmatch(whole):
            return None
        whole = whole.replace(group, "")
    plain = whole + ("." if mark else "") + fraction
    return _finite(float(plain)) if _NUMBER.fullmatch(plain) else _TRUTH.get(text.lower())


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
