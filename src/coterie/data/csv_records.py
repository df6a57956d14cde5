"""Splits CSV text into records, without letting a stray quote swallow rows."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

from coterie.data.table_numbers import is_missing, is_number
from coterie.errors import JobError

SEPARATORS = "\t;|,"  # the comma comes last, because it also occurs inside numbers
MAX_CELL_CHARS = 1 << 30  # Python's default limit is too low for long texts
NUM_PREVIEW_RECORDS = 200

_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?[,;\t]*(\r\n|\r|\n)')  # as Excel reads it
_QUOTED = re.compile(r'"[^"]*"')

Cells = tuple[str, ...]


@dataclass(frozen=True)
class Record:
    """The cells of a row, and the lines of the file on which it starts and ends."""

    line: int
    last_line: int
    cells: Cells

    @property
    def is_empty(self) -> bool:
        """Whether all cells are blank."""
        return not "".join(self.cells).strip()


@dataclass(frozen=True)
class CsvText:
    """The lines of a CSV file, with one candidate for its separator."""

    lines: Sequence[str]
    separator: str
    first_line: int = 1

    @classmethod
    def candidates(
        cls, text: str, wanted: Sequence[str] = (), has_text: bool = False
    ) -> list[CsvText]:
        """Return the text with each possible separator, the preferred one first.

        Spaces are never a separator if the table `has_text`.
        """
        csv.field_size_limit(MAX_CELL_CHARS)
        lines = io.StringIO(text, newline="").readlines()
        if stated := _SEPARATOR_LINE.match(text):
            return [cls(lines[1:], stated[1], first_line=2)]
        found = [cls(lines, separator) for separator in SEPARATORS]
        if not has_text and _is_space_separated(lines):
            found.append(cls(_with_single_spaces(lines, wanted), " "))
        if text.startswith("# "):  # numpy.savetxt writes its header as a comment.
            names = lines[0][2:]
            if not any(map(is_number, re.split(f"[{SEPARATORS}]", names))):
                found += [cls([names, *lines[1:]], separator) for separator in SEPARATORS]
        return found

    def preview(self) -> list[Cells]:
        """Return the first rows that are not blank lines, without checking their quotes."""
        rows = csv.reader(self.lines, delimiter=self.separator, skipinitialspace=self._is_padded())
        filled = (tuple(row) for row in rows if len(row) > 1 or "".join(row).strip())
        return list(islice(filled, NUM_PREVIEW_RECORDS))

    def records(self) -> Iterator[Record]:
        """Yield all records, and raise `JobError` for a quote that is not closed properly."""
        is_padded = self._is_padded()
        reader = csv.reader(
            self.lines, delimiter=self.separator, skipinitialspace=is_padded, strict=True
        )
        while (start := reader.line_num) < len(self.lines):
            try:
                cells = next(reader)
            except csv.Error:
                cells = self._split_loosely(start, reader.line_num, is_padded)
            last_line = reader.line_num - 1 + self.first_line
            yield Record(start + self.first_line, last_line, tuple(cells))

    def joined_rows(self, records: Sequence[Record]) -> list[Record]:
        """Return the records that may be several rows between two stray quotes."""
        spanning = (record for record in records if record.last_line > record.line)
        return [record for record in spanning if self._has_a_row_in_each_line(record)]

    def _has_a_row_in_each_line(self, record: Record) -> bool:
        """Check whether each line has all cells, and no word where a number belongs."""
        width = len(record.cells)
        quoted = next(n for n, cell in enumerate(record.cells) if "\n" in cell or "\r" in cell)
        # The quoted text may contain separators, so later cells are counted from the end.
        places = [n - width * (n > quoted) for n, c in enumerate(record.cells) if is_number(c)]
        rows = (line.split(self.separator) for line in self._lines_of(record) if line.strip())
        return all(
            len(row) >= width and not any(_is_word(row[place]) for place in places) for row in rows
        )

    def _lines_of(self, record: Record) -> Sequence[str]:
        return self.lines[record.line - self.first_line : record.last_line - self.first_line + 1]

    def _is_padded(self) -> bool:
        """Check whether a space follows the separators, as in `a, "b, c"`."""
        top = _QUOTED.sub("q", "".join(self.lines[:NUM_PREVIEW_RECORDS]))
        padded = f"{self.separator} "
        return top.partition(self.separator)[2].startswith(" ") and (
            2 * top.count(padded) > top.count(self.separator)
        )

    def _split_loosely(self, start: int, end: int, is_padded: bool) -> list[str]:
        """Split a single line in which something follows a closing quote."""
        line, separator = self.lines[start].rstrip("\r\n"), self.separator
        if end > start + 1 or line.count('"') % 2:
            raise JobError(
                f"A quote in line {start + self.first_line} is not closed at the end of its cell: "
                f'{line!r:.60}. Close or remove it. Inside a quoted cell, write a quote as "".'
            )
        sep = re.escape(separator)
        padding = " *" if is_padded else ""
        cell = re.compile(rf'{sep}{padding}(?:"((?:[^"]|"")*)" *(?={sep}|$)|([^{sep}]*))')
        found = cell.findall(separator + line)
        return [quoted.replace('""', '"') or literal for quoted, literal in found]


def _is_space_separated(lines: Sequence[str]) -> bool:
    """Check whether most lines hold values between spaces, as `numpy.savetxt` writes them.

    A column of numbers such as 1 234, in which spaces group the digits, does not count.
    """
    filled = (line for line in lines if line.strip() and not line.startswith("#"))
    top = [*islice(filled, NUM_PREVIEW_RECORDS)]
    rows = [
        line
        for line in top
        if not set(line) & set(SEPARATORS)
        and len(cells := line.split()) > 1
        and any(map(is_number, cells))
    ]
    return 2 * len(rows) >= len(top) and not all(map(is_number, rows))


def _with_single_spaces(lines: Sequence[str], wanted: Sequence[str]) -> list[str]:
    """Normalise the spaces, and blank the comments, except those that may name the columns.

    A comment that holds only numbers stays, because it may be a sample.
    """
    rows, names = [line.split() for line in lines], {name.casefold() for name in wanted}
    first = next(n for n, line in enumerate(lines) if line.strip() and not line.startswith("#"))
    for n, line in enumerate(lines):
        if line.startswith("#") and any(map(_is_word, words := line[1:].split())):
            is_header = n == first - 1 and len(words) == len(rows[first])
            is_header = is_header and not any(map(is_number, words))
            has_name = n < first and not names.isdisjoint(map(str.casefold, words))
            rows[n] = words if is_header or has_name else []
    return [" ".join(row) + "\n" for row in rows]


def _is_word(cell: str) -> bool:
    value = cell.strip().strip('"')
    return bool(value) and not is_number(value) and not is_missing(value)
