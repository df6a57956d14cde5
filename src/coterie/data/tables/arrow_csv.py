"""Reads a large CSV file with Arrow, if that is certain to give the table of `parse_csv`.

The rules of `parse_csv` find the separator and the header in the first lines. Arrow reads the rest.

Shape suffixes: S is the number of records, and L the number of lines.
"""

from __future__ import annotations

import codecs
import importlib.util
import io
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.data.progress import progress
from coterie.data.tables import csv_table
from coterie.data.tables.column import ArrowColumn, ColumnRows, as_arrow
from coterie.data.tables.csv_table import CsvTable, CsvText, Record, note_lines
from coterie.errors import JobError

MIN_BYTES = 500_000  # Python reads a smaller file in the time that importing Arrow takes.
HEAD_BYTES = 1 << 16
BLOCK_BYTES = 1 << 23


def parse_large_csv(
    content: bytes, wanted: Sequence[str], classes: Collection[str] = ()
) -> CsvTable | None:
    """Return the table, or None if the file is small or irregular, and needs `parse_csv`."""
    if not wanted or (head := head_of(content, wanted)) is None:
        return None
    source = csv_table.choose_separator(head, wanted)
    if source.separator not in csv_table.SEPARATORS or not importlib.util.find_spec("pyarrow"):
        return None
    try:
        filled = (record for record in source.records() if not record.is_empty)
        top = [*islice(filled, csv_table.MAX_TITLE_ROWS)]
    except JobError:
        return None
    if csv_table.find_named_row([record.cells for record in top], wanted) is None:
        return None
    header, first_line, notes = csv_table.find_start(top, wanted)
    if header is None or len(header.cells) < 2:
        return None
    start = sum(map(len, islice(io.BytesIO(content), first_line - 1)))
    table = _Body(content, start, source, header).read(classes)
    return table and replace(table, notes=(*notes, *table.notes))


def head_of(content: bytes, wanted: Sequence[str]) -> str | None:
    """Return enough lines of a large file in UTF-8 to choose its separator, or else None."""
    if len(content) < MIN_BYTES or b"\0" in content or content.endswith(b"\x1a"):
        return None
    if b"\r" in content and content.count(b"\r") != content.count(b"\r\n"):
        return None
    size = HEAD_BYTES
    needed = csv_table.NUM_PREVIEW_RECORDS
    while True:
        end = content.find(b"\n", size) + 1 or len(content)
        if end - size > 2 * BLOCK_BYTES:  # Arrow cannot read a line that spans whole blocks.
            return None
        try:
            head = content[:end].decode("utf-8-sig")
        except UnicodeDecodeError:
            return None
        num_lines = sum(bool(line.strip()) and line[0] != "#" for line in head.split("\n"))
        previews = (each.preview(num_extra=1) for each in CsvText.candidates(head, wanted))
        is_full = len(head) > 2 * csv_table.MAX_PREVIEW_CHARS  # No preview would read more.
        if end == len(content) or (
            num_lines > needed and (is_full or min(map(len, previews)) > needed)
        ):
            return head
        size = 4 * end


class _Body:
    """The part of a file below its header."""

    def __init__(self, content: bytes, start: int, source: CsvText, header: Record) -> None:
        self._bytes = memoryview(content)[start:]
        self._header = header
        self._separator = source.separator
        self._is_padded = source.is_padded()
        self._has_quotes = content.find(b'"', start) >= 0
        self._num_lines = content.count(b"\n", start) + (not content.endswith(b"\n"))
        self._first_line = header.last_line + 1

    def read(self, classes: Collection[str]) -> CsvTable | None:
        from pyarrow import compute

        if not (arrays := self._parse()):
            return None
        spans_S = np.ones(len(arrays[0]), np.int64)
        for array in arrays if len(spans_S) < self._num_lines else ():
            spans_S += compute.count_substring(array, "\n").to_numpy()
        names = tuple(cell.strip() for cell in self._header.cells)
        empty, is_labelled_S = _scan_first_values(arrays, classes)
        if spans_S.sum() != self._num_lines or len(empty) == len(spans_S):
            return None
        lines_S = self._first_line + spans_S.cumsum() - spans_S
        skipped = [n for n in lines_S[empty].tolist() if self._line(n).strip("\r\n")]
        lines_S, spans_S = np.delete(lines_S, empty), np.delete(spans_S, empty)
        is_labelled_S = np.delete(is_labelled_S, empty)
        rows = _without_rows(
            ColumnRows([*map(ArrowColumn, arrays)], len(arrays[0])), empty.tolist()
        )
        del arrays  # Removing rows copies the columns.
        joined = dict(
            self._joined(int(lines_S[row]), int(spans_S[row]), rows[row])
            for row in np.flatnonzero(spans_S > 1)
        )
        labelled = np.flatnonzero(is_labelled_S).tolist()
        texts = csv_table.text_places(names)
        totals, verdicts = csv_table.find_totals(rows, lines_S.data, labelled, texts, classes)
        rows, lines_S = _without_rows(rows, [*totals]), np.delete(lines_S, [*totals])
        is_like_S = compute.equal(as_arrow(rows.columns[0]), self._header.cells[0]).to_numpy()
        candidates = np.flatnonzero(is_like_S).tolist()
        repeated = [int(lines_S[n]) for n in candidates if rows[n] == self._header.cells]
        notes = note_lines(csv_table.SKIPPED_AS_EMPTY, skipped)
        notes += csv_table.check_joined(joined, len(names))
        notes += verdicts + note_lines(csv_table.REPEATED_HEADER, repeated)
        return CsvTable(names, rows, lines_S.data, tuple(notes), self._separator)

    def _parse(self) -> list[Any]:
        """Return the columns, or none if a row has another width or an irregular quote."""
        import pyarrow
        from pyarrow import compute, csv

        # Arrow's threads may release the buffer while Python exits, so Python must not own it.
        buffer = pyarrow.allocate_buffer(len(self._bytes))
        memoryview(buffer).cast("B")[:] = self._bytes
        if bytes(self._bytes[:3]) == codecs.BOM_UTF8 or not self._has_regular_quotes(buffer):
            return []
        names = [str(place) for place in range(len(self._header.cells))]
        batches = []
        options = (
            csv.ReadOptions(column_names=names, block_size=BLOCK_BYTES, use_threads=False),
            csv.ParseOptions(
                delimiter=self._separator,
                newlines_in_values=self._has_quotes,
                ignore_empty_lines=False,
            ),
            csv.ConvertOptions(column_types=dict.fromkeys(names, pyarrow.large_string())),
        )
        try:
            with progress(csv_table.READING_ROWS, self._num_lines) as advance:
                for batch in csv.open_csv(pyarrow.BufferReader(buffer), *options):
                    batches.append(batch)
                    advance(len(batch))
        except pyarrow.ArrowInvalid:
            return []
        arrays = pyarrow.Table.from_batches(batches).columns if batches else []
        return [compute.ascii_ltrim(array, " ") for array in arrays] if self._is_padded else arrays

    def _has_regular_quotes(self, buffer: Any) -> bool:
        """Check that every cell that starts with a quote also ends with it."""
        import pyarrow
        from pyarrow import compute

        if not self._has_quotes or self._is_padded:
            return not self._has_quotes
        ends = rf"{self._separator}\r\n"
        cell = rf'(?:"(?:[^"]|"")*"|[^"{ends}][^{ends}]*)?'
        offsets = pyarrow.py_buffer(np.array([0, len(buffer)], np.int64))
        whole = pyarrow.Array.from_buffers(pyarrow.large_binary(), 1, [None, offsets, buffer])
        return bool(
            compute.match_substring_regex(whole, rf"\A(?:{cell}[{ends}])*{cell}\z").true_count
        )

    def _joined(self, line: int, num_lines: int, cells: tuple[str, ...]) -> tuple[Record, bool]:
        lines = [self._line(number) for number in range(line, line + num_lines)]
        record = Record(line, line + num_lines - 1, cells)
        return record, CsvText(lines, self._separator, line).could_be_rows(
            record, len(cells), self._is_padded
        )

    def _line(self, number: int) -> str:
        start, end = self._offsets_L[number - self._first_line :][:2]
        return str(self._bytes[start:end], "utf-8")

    @cached_property
    def _offsets_L(self) -> NDArray[Any]:
        ends_L = np.flatnonzero(np.frombuffer(self._bytes, np.uint8) == ord("\n")) + 1
        return np.concatenate([[0], ends_L, [len(self._bytes)]])


def _without_rows(rows: ColumnRows, removed: Sequence[int]) -> ColumnRows:
    if not removed:
        return rows
    kept = np.delete(np.arange(len(rows)), removed)
    if min(removed) == len(kept):  # Rows at the end are cut off without a copy.
        return ColumnRows([ArrowColumn(as_arrow(c)[: len(kept)]) for c in rows.columns], len(kept))
    return ColumnRows([column.take(kept) for column in rows.columns], len(kept))


def _scan_first_values(
    arrays: Sequence[Any], classes: Collection[str]
) -> tuple[NDArray[Any], NDArray[np.bool_]]:
    """Return the rows without values, and whether the first value of each row names a total."""
    from pyarrow import compute

    rows = np.arange(len(arrays[0]))
    is_labelled_S = np.zeros(len(arrays[0]), bool)
    known = {name.strip().casefold() for name in classes}
    for array in arrays:
        if not len(rows):
            break
        # A cell that ends in a digit is neither blank nor the label of a total.
        rows = rows[~compute.match_substring_regex(array.take(rows), "[0-9]$").to_numpy()]
        cells = ArrowColumn(array).take(rows)
        is_labelled_S[rows] = cells.map(lambda c: csv_table.names_total(c.strip(), known), bool)
        rows = rows[cells.map(lambda cell: not cell.strip(), bool)]
    return rows, is_labelled_S
