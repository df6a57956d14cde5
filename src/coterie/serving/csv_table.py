"""Reads tables from CSV files as people, spreadsheets and databases save them."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from coterie.errors import JobError
from coterie.serving.table_totals import NumberedRow, without_totals

SEPARATORS = ",;\t|"
TEXT_COLUMN = "text"
MAX_TITLE_ROWS = 20
MAX_CELL_CHARS = 1 << 30  # Python's own limit is that of a long text

_SEPARATOR_LINE = re.compile(r"sep=(.)\r?\n")  # as Excel writes and reads it
_NUMBER = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?")
_GROUPS = {mark: re.compile(rf"[-+]?\d{{1,3}}(\{mark}\d{{3}})+") for mark in ".,"}
_BETWEEN_DIGITS = re.compile(r"(?<=\d)[\s\u00a0\u202f'’](?=\d{3})")  # 1 234 567
_SPELLINGS = str.maketrans({"−": "-", "\u00a0": " ", "\u202f": " "})
_TRUTH = {"true": 1.0, "false": 0.0}


@dataclass(frozen=True)
class CsvTable:
    """The cells of a table, with the names of its columns if it has any."""

    names: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    line_numbers: tuple[int, ...]
    notes: tuple[str, ...] = field(default=(), compare=False)  # on rows that look like totals

    def select(self, wanted: Sequence[str]) -> CsvTable:
        """Some columns by name, in that order; JobError if one is missing."""
        known = {_normalize(name): place for place, name in reversed([*enumerate(self.names)])}
        if missing := [name for name in wanted if _normalize(name) not in known]:
            raise JobError(
                f"expected the columns {', '.join(wanted)}, found no {', '.join(missing)} among "
                f"{', '.join(self.names) or 'columns without names'}; rename them, or add a header"
            )
        places = [known[_normalize(name)] for name in wanted]
        rows = tuple(tuple(row[p] if p < len(row) else "" for p in places) for row in self.rows)
        return CsvTable(tuple(wanted), rows, self.line_numbers, self.notes)

    def numbers(self) -> NDArray[np.float64]:
        """All cells as numbers; JobError for the first that is none."""
        cells = [cell.strip().translate(_SPELLINGS) for row in self.rows for cell in row]
        plain = [_BETWEEN_DIGITS.sub("", cell) for cell in cells]
        has_decimal_comma = self._has_decimal_comma(plain)
        values = np.empty(len(plain))
        for place, cell in enumerate(plain):
            value = _parse_number(cell, has_decimal_comma)
            if value is None:
                raise self._number_error(place)
            values[place] = value
        return values.reshape(len(self.rows), -1)

    def _has_decimal_comma(self, cells: Sequence[str]) -> bool:
        """Whether 1,5 is one and a half; JobError where 1,234 may be either."""
        with_comma = [place for place, cell in enumerate(cells) if "," in cell]
        if not with_comma:
            return False
        certain = {mark for cell in cells if (mark := _decimal_mark(cell))}
        if len(certain) != 1:
            first = with_comma[0]
            found = "1.5 as well as 1,5" if certain else f"{cells[first]}, which may be either"
            raise JobError(
                f"expected to see whether numbers have a decimal comma or a decimal point, found "
                f"{found}{self._place_text(first)}; write them with a point and without groups"
            )
        return certain == {","}

    def _number_error(self, place: int) -> JobError:
        found = self.rows[place // len(self.rows[0])][place % len(self.rows[0])]
        return JobError(
            f"expected a number, found {found.strip()!r:.60}{self._place_text(place)}; correct it, "
            "or leave out that column or row"
        )

    def _place_text(self, place: int) -> str:
        row, column = divmod(place, len(self.rows[0]))
        name = f", column {self.names[column]}" if self.names else f", column {column + 1}"
        return f" in line {self.line_numbers[row]}{name}"


def parse_csv(text: str, wanted: Sequence[str] = ()) -> CsvTable:
    """The table in a text; a title above the header, empty rows and totals are left out.

    With `wanted`, the header is the first row that has these names.

    >>> table = parse_csv("Measured in May\\n\\nage;size\\n31;1,5\\n", ["size", "age"])
    >>> table.select(["size", "age"]).numbers()
    array([[ 1.5, 31. ]])
    """
    csv.field_size_limit(MAX_CELL_CHARS)
    marked = _SEPARATOR_LINE.match(text)
    separators = marked[1] if marked else SEPARATORS
    body = text[marked.end() :] if marked else text
    candidates = [_read_rows(body, separator, bool(marked)) for separator in separators]
    rows = max(candidates, key=lambda rows: _fitness(rows, wanted))  # the first of equal ones
    if not rows:
        raise JobError("expected a table, found an empty file; check its path")
    header = _find_header(rows, wanted)
    names = tuple(cell.strip() for cell in rows[header][1]) if header is not None else ()
    first = _first_whole_row(rows) if header is None else header + 1
    texts = {place for place, name in enumerate(names) if _normalize(name) == TEXT_COLUMN}
    samples, notes = without_totals(rows[first:], _readings, texts)
    if not samples:
        raise JobError("expected samples below the header, found none; add some")
    cells = [_cut(row, len(names)) for _, row in samples]
    for (number, _), row in zip(samples, cells, strict=True):
        if names and len(row) > len(names):
            raise JobError(
                f"expected {len(names)} cells in line {number}, found {len(row)}; put texts that "
                "hold a separator into quotes"
            )
    return CsvTable(names, tuple(cells), tuple(number for number, _ in samples), notes)


def _read_rows(text: str, separator: str, is_after_mark: bool) -> list[NumberedRow]:
    """The rows that are not empty, with their line numbers."""
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=separator)

    def numbered() -> Iterator[NumberedRow]:
        for row in reader:
            if any(cell.strip() for cell in row):
                yield reader.line_num + is_after_mark, tuple(row)

    return list(numbered())


def _fitness(rows: Sequence[NumberedRow], wanted: Sequence[str]) -> tuple[bool, float]:
    """How well a separator fits: the names are found, and many rows have the same many cells."""
    if not rows:
        return False, 0.0
    width, count = Counter(len(row) for _, row in rows).most_common(1)[0]
    has_names = bool(wanted) and _find_named_row(rows, wanted) is not None
    return has_names, count / len(rows) if width > 1 else 0.0


def _find_header(rows: Sequence[NumberedRow], wanted: Sequence[str]) -> int | None:
    """Where the names of columns stand; None if there are none."""
    if wanted and (named := _find_named_row(rows, wanted)) is not None:
        return named
    first = _first_whole_row(rows)
    return first if len(rows) > first + 1 and _is_header(rows[first][1]) else None


def _is_header(row: Sequence[str]) -> bool:
    """Whether cells are names: no numbers, except those of columns, as pandas writes them.

    >>> _is_header(["a", "b"]), _is_header(["0", "1", "2"]), _is_header(["1.5", "x"])
    (True, True, False)
    """
    cells = [cell.strip() for cell in row]
    numbers = [cell for cell in cells if cell and _is_numeric(cell)]
    if not numbers:
        return any(cells)
    return len(numbers) > 2 and numbers == [str(place) for place in range(len(numbers))]


def _find_named_row(rows: Sequence[NumberedRow], wanted: Sequence[str]) -> int | None:
    names = {_normalize(name) for name in wanted}
    top = enumerate(rows[:MAX_TITLE_ROWS])
    return next((n for n, (_, row) in top if names <= {_normalize(cell) for cell in row}), None)


def _first_whole_row(rows: Sequence[NumberedRow]) -> int:
    """The first row that is as wide as most: those above are a title."""
    widths = [sum(bool(cell.strip()) for cell in row) for _, row in rows]
    usual = Counter(widths).most_common(1)[0][0]
    return next(n for n, width in enumerate(widths) if width >= usual)


def _cut(row: tuple[str, ...], width: int) -> tuple[str, ...]:
    """A row without the empty cells after the last column, which spreadsheets add."""
    while len(row) > max(width, 1) and not row[-1].strip():
        row = row[:-1]
    return row


def _normalize(name: str) -> str:
    return " ".join(name.split()).casefold()


def _is_numeric(cell: str) -> bool:
    return not cell.strip() or _readings(cell) != (None, None)


def _readings(cell: str) -> tuple[float | None, float | None]:
    """The number in a cell with a decimal point, and with a decimal comma."""
    text = _BETWEEN_DIGITS.sub("", cell.strip().translate(_SPELLINGS))
    return _parse_number(text, False), _parse_number(text, True)


def _decimal_mark(cell: str) -> str:
    """The decimal mark of a number where there is no doubt; else an empty text.

    >>> [_decimal_mark(cell) for cell in ("1,5", "1.234,5", "0.25", "1,234", "1.234", "7")]
    [',', ',', '.', '', '', '']
    """
    marks = [mark for mark in cell if mark in ".,"]
    if not marks or (len(set(marks)) == 1 and _GROUPS[marks[0]].fullmatch(cell)):
        return ""
    return marks[-1]


def _parse_number(cell: str, has_decimal_comma: bool) -> float | None:
    """The value of a number; None for anything else.

    >>> _parse_number("1.234,5", True), _parse_number("1,234.5", False), _parse_number("3 kg", True)
    (1234.5, 1234.5, None)
    """
    group, decimal = (".", ",") if has_decimal_comma else (",", ".")
    whole, mark, fraction = cell.partition(decimal)
    if group in whole:
        if not _GROUPS[group].fullmatch(whole):
            return None
        whole = whole.replace(group, "")
    text = whole + ("." if mark else "") + fraction
    return float(text) if _NUMBER.fullmatch(text) else _TRUTH.get(cell.lower())
