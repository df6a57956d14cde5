"""Recognises the rows of sums and means that spreadsheets put below samples."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Sequence

NumberedRow = tuple[int, tuple[str, ...]]  # its line and its cells
Readings = Callable[[str], Sequence[float | None]]  # of a cell, for each way to write numbers

_LABEL = re.compile(
    r"(.*\s)?((sub-?)?total[es]?|totaal|sum|suma|somme|\w*summe|\w*gesamt|\w*ergebnis"
    r"|mean|average|avg|mittelwert|durchschnitt|moyenne|promedio)\s*[:.]?",
    re.IGNORECASE,
)
MAX_LABEL_CHARS = 60
MAX_DOUBTS = 10  # rows with such a label that are no totals; then it is a value like any other


def without_totals(
    rows: Sequence[NumberedRow],
    read: Readings,
    text_columns: Collection[int] = (),
    classes: Collection[str] = (),
) -> tuple[list[NumberedRow], tuple[str, ...]]:
    """The rows but those that are labelled as totals and add up; and a note on each such label."""
    samples: list[NumberedRow] = []
    notes, group_start, num_doubts = [], 0, 0
    class_names = {name.strip().casefold() for name in classes}
    for number, row in rows:
        place, label = next(
            ((n, cell.strip()) for n, cell in enumerate(row) if cell.strip()), (0, "")
        )
        may_be_label = place not in text_columns and len(label) <= MAX_LABEL_CHARS
        if (
            may_be_label
            and len(samples) > 0
            and num_doubts < MAX_DOUBTS
            and _LABEL.fullmatch(label)
            and label.casefold() not in class_names
        ):
            is_bare = not any(cell.strip() for cell in row[place + 1 :]) and len(samples[0][1]) > 1
            if is_bare or any(_adds_up(row, samples[at:], read) for at in (group_start, 0)):
                notes.append(f"Line {number} ({label!r}) is skipped as a total of the rows above.")
                group_start = len(samples)
                continue
            notes.append(f"Line {number} ({label!r}) is read as a sample, as it is not a total.")
            num_doubts += 1
        samples.append((number, row))
    return samples, tuple(notes)


def _adds_up(row: Sequence[str], above: Sequence[NumberedRow], read: Readings) -> bool:
    """Whether most of a row's numbers are sums, means or counts of their columns, and not all 0."""
    matches = [
        _is_total(read(cell), [read(each[place]) for _, each in above if place < len(each)])
        for place, cell in enumerate(row)
        if any(read(cell))
    ]
    return 2 * sum(matches) > len(matches)


def _is_total(stated: Sequence[float | None], column: Sequence[Sequence[float | None]]) -> bool:
    for way, total in enumerate(stated):
        values = [value for each in column if (value := each[way]) is not None]
        if total is not None and values:
            rounding = 0.5001 * 10.0 ** -len(f"{total:f}".rstrip("0").partition(".")[2])
            wanted = (sum(values), sum(values) / len(values), len(values))
            if any(math.isclose(total, each, rel_tol=1e-3, abs_tol=rounding) for each in wanted):
                return True
    return False
