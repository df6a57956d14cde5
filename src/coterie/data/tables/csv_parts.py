"""Joins the CSV parts that Spark writes into one table with a header and standard quotes."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Sequence
from dataclasses import replace

from coterie.data.files.data_file import DataFile, reading
from coterie.data.tables.csv_table import Cells, CsvText, is_number, is_word
from coterie.errors import JobError

SEPARATORS = "\t,;|"  # Spark does not quote the last two in a file with commas.
# By default, Spark writes \" and \\ within quotes.
_SPARK_CELL = re.compile(r'"([^"\\]*(?:\\["\\][^"\\]*)*)"(?![^\t,;|\r\n])')


def join_csv_parts(parts: Sequence[DataFile]) -> str:
    """Return the rows of all parts, each followed by the values of its partition."""
    texts = {}
    for part in parts:
        with reading(part):
            if (text := part.parse("a table", str)).strip():
                texts[part] = text
    if not texts:
        raise JobError("The table has no rows. Add the samples.")
    if not any('"' in _SPARK_CELL.sub("", text) for text in texts.values()):
        texts = {part: _with_doubled_quotes(text) for part, text in texts.items()}
    sources = {part: CsvText.candidates(text, has_text=True)[0] for part, text in texts.items()}
    separator = _separator(next(iter(sources.values())))
    sources = {part: replace(each, separator=separator) for part, each in sources.items()}
    tops = {part.name: source.preview() for part, source in sources.items()}
    header = _header(tops)
    if not all(header[1:]):  # The index of pandas has no name.
        raise JobError("The parts start with a row that has empty cells. Put the header first.")
    # Spark gives these names to the columns of parts without a header.
    names = header or [f"_c{place}" for place in range(len(next(iter(tops.values()))[0]))]
    keys = [key for key, _ in parts[0].partition if key not in names]
    writer = csv.writer(joined := io.StringIO(), delimiter=separator)
    writer.writerow([*names, *keys])
    for part, source in sources.items():
        values = [value for key, value in part.partition if key in keys]
        with reading(part):
            # In a single column, an empty line is a missing value.
            records = (r for r in source.records() if r.cells or len(names) == 1)
            if header:
                next(record for record in records if record.cells == header)
            for record in records:
                if len(cells := record.cells or ("",)) != len(names):
                    raise JobError(
                        f"Line {record.line} has {len(cells)} cells, but the table has "
                        f"{len(names)} columns. Write all parts with the same columns and options."
                    )
                writer.writerow([*cells, *values])
    return joined.getvalue()


def _with_doubled_quotes(text: str) -> str:
    def convert(cell: re.Match[str]) -> str:
        return '"' + re.sub(r"\\(.)", r"\1", cell[1]).replace('"', '""') + '"'

    return _SPARK_CELL.sub(convert, text) if "\\" in text else text


def _separator(source: CsvText) -> str:
    widths = {each: {*map(len, replace(source, separator=each).preview())} for each in SEPARATORS}
    return next((each for each, own in widths.items() if len(own) == 1 and own != {1}), ",")


def _header(tops: dict[str, list[Cells]]) -> Cells:
    """Return the row that starts every part and is unlike the samples, or () if there is none."""
    (first_name, (first, *_)), *others = tops.items()
    other = next((name for name, rows in others if rows[0] != first), None)
    if other is None:
        columns = zip(*(row for rows in tops.values() for row in rows[1:]), strict=False)
        recurs = [name in column for name, column in zip(first, columns, strict=False)]
        if others:  # Samples rarely start several parts alike.
            is_sample = bool(recurs) and all(recurs)
        else:
            is_sample = any(recurs) or any(map(is_number, first))
        return first if any(map(is_word, first)) and not is_sample else ()
    if any(map(_has_words_above_numbers, tops.values())):
        raise JobError(
            f"{first_name} starts with {','.join(first):.80}, but {other} starts with "
            f"{','.join(tops[other][0]):.80}. Write all parts with the same columns and a header."
        )
    return ()


def _has_words_above_numbers(rows: Sequence[Cells]) -> bool:
    columns = (column[1:] for column in zip(*rows, strict=False))
    return all(map(is_word, rows[0])) and any(
        any(map(is_number, cells)) and not any(map(is_word, cells)) for cells in columns
    )
