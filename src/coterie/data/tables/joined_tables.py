"""Joins the tables of several files into one, whose messages still name the file of each row."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import Any

from coterie.data.tables.column import ColumnRows, concatenate
from coterie.data.tables.csv_table import CsvTable
from coterie.errors import JobError


def join_tables(tables: Mapping[str, CsvTable]) -> CsvTable:
    """Join tables with the same columns, which are given by the names of their files."""
    (first_name, first), *others = tables.items()
    if not others:
        return first
    for name, table in others:
        if (table.decimal, table.separator) != (first.decimal, first.separator):
            raise JobError(
                f"{first_name} and {name} differ in their format or separator, so they may write "
                "numbers differently. Save all files in the same way."
            )
    lines = FileLines({name: table.line_numbers for name, table in tables.items()})
    columns = map(concatenate, zip(*(table.columns for table in tables.values()), strict=True))
    notes = tuple(f"{name}: {note}" for name, table in tables.items() for note in table.notes)
    return replace(first, rows=ColumnRows([*columns], len(lines)), line_numbers=lines, notes=notes)


class _Line(int):
    file: str

    def __str__(self) -> str:
        return f"{int(self)} of {self.file}"


class FileLines(Sequence[int]):
    """The line numbers of several files, which are printed with their file.

    >>> f"line {FileLines({'a.csv': [2], 'b.csv': [2, 3]})[2]}"
    'line 3 of b.csv'
    """

    def __init__(self, lines: Mapping[str, Sequence[int]]) -> None:
        self.files = [*lines.items()]
        self._starts = [0, *accumulate(map(len, lines.values()))]

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, index: Any) -> Any:
        if isinstance(row := range(len(self))[index], range):
            return [self[each] for each in row]
        place = bisect_right(self._starts, row) - 1
        name, numbers = self.files[place]
        line = _Line(numbers[row - self._starts[place]])
        line.file = name
        return line
