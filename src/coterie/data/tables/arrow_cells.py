"""Reads the most common dates and amounts with Arrow. Python reads every other column."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.tables.column import ArrowColumn, Column

COMMON_UNITS = ("$", "€", "£", "%")
_ISO_DATE = r"[12]\d{3}-\d\d-\d\d([ T]([01]\d|2[0-3]):[0-5]\d(:[0-5]\d)?)?"
_DIGITS = r"\d([\d.,]{0,30}\d)?"


def iso_seconds(cells: Column) -> NDArray[np.float64] | None:
    """Return the seconds since 1970, or None unless each cell is an ISO date or empty."""
    if (array := _matching(cells, _ISO_DATE)) is None:
        return None
    from pyarrow import ArrowInvalid, compute

    try:
        times = compute.if_else(compute.equal(array, ""), None, array).cast("timestamp[s]")
    except ArrowInvalid:
        return None
    return np.array(times.cast("int64").to_numpy(), np.float64)


def bare_amounts(cells: Column, unit: str) -> Column | None:
    """Return the cells without their unit, or None unless each has that unit or is empty."""
    sign = re.escape(unit)
    pattern = f"-?({sign} ?{_DIGITS}|{_DIGITS} ?{sign})"
    if unit not in COMMON_UNITS or (array := _matching(cells, pattern)) is None:
        return None
    from pyarrow import compute

    for text in (unit, " "):
        array = compute.replace_substring(array, text, "")
    return ArrowColumn(array)


def _matching(cells: Column, pattern: str) -> Any:
    if not isinstance(cells, ArrowColumn):
        return None
    from pyarrow import compute

    matches = compute.match_substring_regex(cells.array, f"^({pattern})?$")
    return cells.array if compute.all(matches).as_py() else None
