"""Reads CSV records without passing long texts through `csv`, which copies each character alone."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator

LONG_CHARS = 100_000
MAX_SPLIT_CELLS = 1000  # The module `csv` is faster for a line of many short cells.
_SKIPPED = "\udfff"  # No decoded text has this surrogate.


class StrictReader:
    """Gives the rows, the errors and the `line_num` of a `csv.reader` with `strict=True`."""

    def __init__(self, lines: Iterable[str], separator: str, is_padded: bool = False) -> None:
        self.line_num = 0
        self._num_chars = 0  # of the current record
        self._cells: list[str] = []
        self._skipped: list[str] = []
        shortened = self._shortened(lines, separator, is_padded)
        self._rows = csv.reader(
            shortened, delimiter=separator, skipinitialspace=is_padded, strict=True
        )

    def __next__(self) -> list[str]:
        self._num_chars = 0
        self._cells = []
        self._skipped = []
        cells = next(self._rows) or self._cells
        if not self._skipped:
            return cells
        return [re.sub(_SKIPPED, lambda _: self._skipped.pop(0), cell) for cell in cells]

    def _shortened(self, lines: Iterable[str], separator: str, is_padded: bool) -> Iterator[str]:
        inner: list[str] = []
        for line in lines:
            self.line_num += 1
            # A record continues only within quotes, and a line of doubled quotes cannot close them.
            if self._num_chars > LONG_CHARS and '"' not in line.replace('""', ""):
                inner.append(line.replace('""', '"'))
                continue
            if len(line) > LONG_CHARS and not (self._num_chars or is_padded):
                self._cells = _split_line(line, separator)
            self._num_chars += len(line)
            if inner:
                self._skipped.append("".join(inner))
                inner.clear()
                yield _SKIPPED + line
            else:
                yield "\n" if self._cells else line


def _split_line(line: str, separator: str) -> list[str]:
    """Return the cells of a line that is a whole, valid record, or else an empty list."""
    end = len(line) - line.endswith(("\r", "\n")) - line.endswith("\r\n")
    cells: list[str] = []
    start = 0
    while len(cells) < MAX_SPLIT_CELLS:
        if line.startswith('"', start):
            stop = line.find('"', start + 1) + 1
            while stop and line.startswith('"', stop):
                stop = line.find('"', stop + 1) + 1
            if not stop or (stop < end and line[stop] != separator):
                break
            cell = line[start + 1 : stop - 1]
            cells.append(cell.replace('""', '"') if '"' in cell else cell)
        else:
            stop = line.find(separator, start)
            stop = end if stop < 0 else stop
            cells.append(line[start:stop])
        if stop == end:
            return cells
        start = stop + 1
    return []
