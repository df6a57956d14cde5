"""Reads tables from CSV files as people, spreadsheets and databases save them.

Every row below the header becomes a sample, is reported in a note, or causes an error.
"""

from __future__ import annotations

import csv
import functools
import io
import math
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from coterie.data.files.size_limits import check_record
from coterie.data.progress import progress
from coterie.data.tables.cell_numbers import is_missing as is_missing
from coterie.data.tables.cell_numbers import is_number as is_number
from coterie.data.tables.cell_numbers import readings as readings
from coterie.data.tables.column import Column, ColumnRows, Numbers
from coterie.errors import JobError
from coterie.runs.log.event_text import join_some

SEPARATORS = "\t;|,"  # the comma comes last, because it also occurs inside numbers
MAX_CELL_CHARS = 1 << 30  # Python's default limit is too low for long texts
MAX_NAME_CHARS = 100_000
NUM_PREVIEW_RECORDS = 200
MAX_PREVIEW_CHARS = 2_000_000
MAX_SHIFTED_SHARE = 0.01  # of the rows

_SEPARATOR_LINE = re.compile(r'"?sep=(.)"?[,;\t]*(\r\n|\r|\n)')  # as Excel reads it
_AMBIGUOUS_TEXT = re.compile(r'" *([-+]?[1-9]\d?\d?,\d{3}) *"')
_QUOTED = re.compile(r'"[^"]*"')

Cells = tuple[str, ...]
TEXT_COLUMN = "text"
MAX_TITLE_ROWS = 20
MAX_LISTED_COLUMNS = 30
SKIPPED_AS_TOTAL = " is skipped as a total of the rows above."
READ_AS_SAMPLE = " is read as a sample, as it is not a total."
REPEATED_HEADER = "The header is repeated, and is read as a sample"
READING_ROWS = "Reading the rows"
SKIPPED_AS_EMPTY = "Skipped because there are no values"

_LABEL = re.compile(
    r"(.*\s)?((sub-?)?total[es]?|totaal|sum|suma|somme|\w*summe|\w*gesamt|\w*ergebnis"
    r"|mean|average|avg|mittelwert|durchschnitt|moyenne|promedio)\s*[:.]?",
    re.IGNORECASE,
)
MAX_LABEL_CHARS = 60
ANY_SENTENCE = "\0"  # Among known values, this stands for all sentences. No cell can contain it.
# After this many labelled rows that are not totals, the label is an ordinary value.
MAX_DOUBTS = 10


@dataclass(frozen=True)
class Record:
    """The cells of a row, and the lines of the file on which it starts and ends."""

    line: int
    last_line: int
    cells: Cells

    @property
    def is_empty(self) -> bool:
        """Whether all cells are blank."""
        return not any(map(str.lstrip, self.cells))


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
        lines = _split_lines(text)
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

    def preview(self, num_extra: int = 0) -> list[Cells]:
        """Return the first rows that are not blank lines, without checking their quotes."""
        lines = preview_lines(self.lines)
        rows = csv.reader(lines, delimiter=self.separator, skipinitialspace=self.is_padded())
        filled = (tuple(row) for row in rows if len(row) > 1 or "".join(row).strip())
        return list(islice(filled, NUM_PREVIEW_RECORDS + num_extra))

    def records(self) -> Iterator[Record]:
        """Yield all records, and raise `JobError` for a quote that is not closed properly."""
        is_padded = self.is_padded()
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

    def could_be_rows(self, record: Record, width: int, is_padded: bool) -> bool:
        """Check whether a record of several lines may be rows between two stray quotes."""
        for line in filter(str.strip, self._lines_of(record)):
            # Other cells of the line may be quoted properly.
            widths = [each.count(self.separator) + 1 for each in (line, _QUOTED.sub("", line))]
            if width not in widths:
                return False
        if self.separator == "\t" or is_padded:
            return True
        # In a text, a comma is punctuation, which a space or the end of the line follows.
        quoted = "".join(cell for cell in record.cells if "\n" in cell or "\r" in cell)
        num_spaced = len(re.findall(rf"{re.escape(self.separator)}\s", quoted))
        return 2 * num_spaced <= quoted.count(self.separator)

    def _lines_of(self, record: Record) -> Sequence[str]:
        return self.lines[record.line - self.first_line : record.last_line - self.first_line + 1]

    def is_padded(self) -> bool:
        """Check whether a space follows the separators, as in `a, "b, c"`."""
        top = _QUOTED.sub("q", "".join(preview_lines(self.lines[:NUM_PREVIEW_RECORDS])))
        padded = f"{self.separator} "
        return top.partition(self.separator)[2].startswith(" ") and (
            2 * top.count(padded) > top.count(self.separator)
        )

    def _split_loosely(self, start: int, end: int, is_padded: bool) -> list[str]:
        """Split a single line in which something follows a closing quote."""
        line = self.lines[start].rstrip("\r\n")
        separator = self.separator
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


def _split_lines(text: str) -> list[str]:
    """Split a text at CR and LF. `splitlines` saves memory, but also splits at other signs."""
    if not any(each in text for each in "\v\f\x1c\x1d\x1e\x85\u2028\u2029"):
        return text.splitlines(keepends=True)
    return io.StringIO(text, newline="").readlines()


def preview_lines(lines: Iterable[str]) -> Iterator[str]:
    """Yield the first `MAX_PREVIEW_CHARS` characters, line by line. The last line may be cut."""
    num_left = MAX_PREVIEW_CHARS
    for line in lines:
        yield line[:num_left]
        if (num_left := num_left - len(line)) <= 0:
            return


def _is_space_separated(lines: Sequence[str]) -> bool:
    """Check whether most lines hold values between spaces, as `numpy.savetxt` writes them.

    A column of numbers such as 1 234, in which spaces group the digits, does not count.
    """
    filled = (line for line in lines if line.strip() and not line.startswith("#"))
    top = [*preview_lines(islice(filled, NUM_PREVIEW_RECORDS))]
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
    rows = [line.split() for line in lines]
    names = {name.casefold() for name in wanted}
    first = next(n for n, line in enumerate(lines) if line.strip() and not line.startswith("#"))
    for n, line in enumerate(lines):
        if line.startswith("#") and any(map(is_word, words := line[1:].split())):
            is_header = n == first - 1 and len(words) == len(rows[first])
            is_header = is_header and not any(map(is_number, words))
            has_name = n < first and not names.isdisjoint(map(str.casefold, words))
            rows[n] = words if is_header or has_name else []
    return [" ".join(row) + "\n" for row in rows]


def is_word(cell: str) -> bool:
    """Check whether a cell holds something other than a number or a missing value."""
    value = cell.strip().strip('"')
    return bool(value) and not is_number(value) and not is_missing(value)


@dataclass(frozen=True)
class CsvTable:
    """The cells of a table, with the names of its columns if it has any."""

    names: tuple[str, ...]
    rows: Sequence[Cells]
    line_numbers: Sequence[int]
    notes: tuple[str, ...] = field(default=(), compare=False)  # warnings for the user
    separator: str = ","
    row_word: str = "line"  # what `line_numbers` count
    decimal: str = ""  # the decimal mark if it is known, and otherwise it is inferred
    is_by_record: bool = False  # whether no cell may change how another row is read

    @functools.cached_property
    def columns(self) -> tuple[Column, ...]:
        """The cells by column, which is the fast way to read a large table."""
        if isinstance(self.rows, ColumnRows):
            return self.rows.columns
        width = len(self.rows[0] if self.rows else self.names)
        return tuple(Column([row[place] for row in self.rows]) for place in range(width))

    def select(self, wanted: Sequence[str]) -> CsvTable:
        """Return the named columns in that order, or raise if one is missing or repeated."""
        columns = [self.columns[place] for place in find_columns(self.names, wanted)]
        return replace(self, names=tuple(wanted), rows=ColumnRows(columns, len(self.rows)))

    def cells(self, name: str) -> Column:
        """Return a column whose exact name is known."""
        return self.columns[self.names.index(name)]

    def column(self, name: str) -> list[str]:
        """Return the cells of a column as a list."""
        return self.cells(name).tolist()

    def with_cells(self, changed: Mapping[str, Column]) -> CsvTable:
        """Return the table with some columns replaced."""
        columns = [changed.get(n, each) for n, each in zip(self.names, self.columns, strict=True)]
        return replace(self, rows=ColumnRows(columns, len(self.rows)))

    def by_record(self, decimal: str = "") -> CsvTable:
        """Return a table that is refused where the reading of a row would depend on other rows."""
        if total := next((note for note in self.notes if note.endswith(SKIPPED_AS_TOTAL)), ""):
            raise JobError(
                f"{total.removesuffix(SKIPPED_AS_TOTAL)} looks like a total of the rows above. "
                "Remove it, because each record must be read independently of the others."
            )
        return replace(self, decimal=self.decimal or decimal, is_by_record=True)

    def numbers(self, is_gap: Callable[[str], bool] | None = None) -> NDArray[np.float64]:
        """Return all cells as numbers, or raise `JobError` for an invalid or ambiguous one.

        A cell that is not a number becomes NaN if `is_gap` accepts it.
        """
        if (invalid := self._first_invalid(is_gap)) is not None:
            cell, place = self._locate(invalid)
            found = repr(cell) if cell else "an empty cell"
            raise JobError(
                f"The table has {found:.60} in {place}, where a number is needed. Correct the "
                "value, or remove its row."
            )
        mark = 0 if self.decimal else self._decimal_mark()
        values = [each[mark] for each in self._readings]
        return np.stack(values, axis=1) if values else np.empty((len(self.rows), 0))

    @property
    def _readings(self) -> list[tuple[NDArray[np.float64], ...]]:
        if self.decimal:
            return [(column.readings[self.decimal == ","],) * 2 for column in self.columns]
        return [column.readings for column in self.columns]

    def _first(self, masks: Iterable[NDArray[np.bool_]]) -> int | None:
        """Return the first cell that the mask of its column selects, counting row by row."""
        width = len(self.columns)
        found = (int(mask.argmax()) * width + n for n, mask in enumerate(masks) if mask.any())
        return min(found, default=None)

    def _first_invalid(self, is_gap: Callable[[str], bool] | None) -> int | None:
        masks = [np.isnan(point) & np.isnan(comma) for point, comma in self._readings]
        for column, mask in zip(self.columns, masks, strict=True):
            if is_gap and len(rows := np.flatnonzero(mask)):
                mask[rows] = ~column.take(rows).map(is_gap, bool)
        return self._first(masks)

    def _decimal_mark(self) -> int:
        """Return 0 for a decimal point and 1 for a decimal comma."""
        needs_point = self._first(np.isnan(b) & ~np.isnan(a) for a, b in self._readings)
        needs_comma = self._first(np.isnan(a) & ~np.isnan(b) for a, b in self._readings)
        if needs_point is not None and needs_comma is not None:
            both = [" in ".join(self._locate(n)) for n in (needs_point, needs_comma)]
            raise JobError(
                f"The table mixes decimal points ({both[0]}) and decimal commas ({both[1]}). "
                "Write all numbers with the same decimal mark."
            )
        # Read by record, an ambiguous number gets a decimal point or is refused.
        if needs_point is not None or (needs_comma is not None and not self.is_by_record):
            return int(needs_comma is not None)
        doubts_points = self.separator == ";" or needs_comma is not None
        # Of the ambiguous cells, those with a comma are larger with a decimal point.
        masks = (abs(a - b) > 0 if doubts_points else abs(a) > abs(b) for a, b in self._readings)
        if self.separator != "," and not self.is_by_record:
            masks = (m | _is_beside_whole(*r) for m, r in zip(masks, self._readings, strict=True))
        if (ambiguous := self._first(masks)) is not None:
            cell, place = self._locate(ambiguous)
            low, high = sorted(each or 0.0 for each in readings(cell))
            remedy = (
                'Set `decimal: "."` or `decimal: ","` in your data file.'
                if self.is_by_record
                else "Save the numbers without thousands separators, or with a fourth decimal "
                "place."
            )
            raise JobError(
                f"{cell} in {place} is ambiguous: it may mean {low:g} or {high:g}. {remedy}"
            )
        return int(needs_comma is not None)

    def _locate(self, number: int) -> tuple[str, str]:
        """Return a cell and its position, counting cells row by row."""
        row, column = divmod(number, len(self.rows[0]))
        name = self.names[column] if self.names and self.names[column] else column + 1
        place = f"{self.row_word} {self.line_numbers[row]}, column {name}"
        return self.rows[row][column].strip(), place


def _is_beside_whole(point_S: Numbers, comma_S: Numbers) -> NDArray[np.bool_]:
    """Find 1.250 in a column with 950. Without such a neighbour, all numbers have decimals."""
    has_whole = ((point_S == comma_S) & (point_S != 0)).any()
    is_doubtful_S: NDArray[np.bool_] = (abs(point_S - comma_S) > 0) & has_whole
    return is_doubtful_S


def find_columns(names: Sequence[str], wanted: Sequence[str]) -> list[int]:
    """Return the position of each wanted name.

    Case and spacing are ignored, unless they are needed to tell two columns apart.

    >>> find_columns(["x", "X", " Age"], ["age", "X", "x"])
    [2, 1, 0]
    """
    similar: dict[str, list[int]] = {}
    for place, name in enumerate(names):
        similar.setdefault(_normalize(name), []).append(place)
    if missing := [name for name in wanted if _normalize(name) not in similar]:
        raise _missing_columns(missing, names)
    taken: dict[int, str] = {}
    places = []
    for name in wanted:
        found = similar[_normalize(name)]
        place, *others = [place for place in found if names[place] == name] or found
        if others:
            raise JobError(f"The column {name} occurs {len(found)} times. Rename all but one.")
        if (other := taken.setdefault(place, name)) != name:
            raise _missing_columns([other if names[place] == name else name], names)
        places.append(place)
    return places


def _missing_columns(missing: Sequence[str], names: Sequence[str]) -> JobError:
    listed = join_some(missing, ", ")
    if not names:
        return JobError(
            f"The table has no header. Add a first row that names the columns {listed}."
        )
    return JobError(f"There is no column {listed} among {list_columns(names)}. Add or rename it.")


def list_columns(names: Sequence[str]) -> str:
    """Join the names of columns for a message. Only a wide table's list is cut short."""
    shown = ", ".join(f"{name:.40}" for name in names[:MAX_LISTED_COLUMNS])
    return shown + (", ..." if len(names) > MAX_LISTED_COLUMNS else "")


def parse_csv(
    text: str,
    wanted: Sequence[str] = (),
    texts: Collection[str] = (),
    classes: Collection[str] = (),
    is_sheet: bool = False,
) -> CsvTable:
    """Return the table in a text, without its title, empty rows and totals.

    The header is the first row that has all `wanted` names, if there is one. A word such as "Total"
    marks a row of totals unless it is in one of the columns `texts` or is one of the `classes`.

    >>> table = parse_csv("Measured in May\\n\\nage;size\\n31;1,5\\n", ["size", "age"])
    >>> table.select(["size", "age"]).numbers()
    array([[ 1.5, 31. ]])
    """
    source = choose_separator(text, wanted, bool(texts) or is_sheet)
    if not is_sheet:
        return _table_of(source, _all_records(source), wanted, texts, classes)
    source = replace(source, separator=",")
    rows = [Record(n, n, each.cells) for n, each in enumerate(source.records(), start=1)]
    table = _table_of(source, rows, wanted, texts, classes)
    notes = [
        f"The sheet stores {found[1]} as text. In a column of numbers, its comma separates "
        "thousands unless the job has a decimal comma. If that is wrong, convert the cells to "
        "numbers."
        for found in islice(_AMBIGUOUS_TEXT.finditer(text), 1)
    ]
    return replace(table, notes=(*table.notes, *notes), decimal=".", row_word="row")


def choose_separator(text: str, wanted: Sequence[str], has_text: bool = False) -> CsvText:
    """Return the text with the separator that fits its first rows best."""
    candidates = CsvText.candidates(text, wanted, has_text)
    return max(candidates, key=lambda each: _fitness(each.preview(), wanted))


def text_places(names: Sequence[str], texts: Collection[str] = ()) -> set[int]:
    """Return the positions of the columns whose cells never mark a total."""
    text_names = {_normalize(name) for name in (TEXT_COLUMN, *texts)}
    return {place for place, name in enumerate(names) if _normalize(name) in text_names}


def _all_records(source: CsvText) -> list[Record]:
    records: list[Record] = []
    with progress(READING_ROWS, len(source.lines)) as advance:
        for record in source.records():
            records.append(record)
            if record.last_line > record.line:
                check_record(sum(map(len, record.cells)), lambda: records[-1].line)
            advance(record.last_line - record.line + 1)
    return records


def _table_of(
    source: CsvText,
    records: Sequence[Record],
    wanted: Sequence[str],
    texts: Collection[str],
    classes: Collection[str],
) -> CsvTable:
    filled = [record for record in records if not record.is_empty]
    if not filled:
        raise JobError("The file is empty. Check its path.")
    header, start_line, notes = find_start(filled, wanted)
    names = tuple(cell.strip() for cell in header.cells) if header else ()
    body = [record for record in records if record.line >= start_line]
    width = len(names) or _usual(len(record.cells) for record in body if not record.is_empty)
    kept = [record for record in body if not record.is_empty or (width == 1 and _is_null(record))]
    all_cells = [record.cells for record in kept]
    places = text_places(names, texts)
    skipped, totals = find_totals(all_cells, _lines(kept), range(len(kept)), places, classes)
    samples = [(record.line, record.cells) for n, record in enumerate(kept) if n not in skipped]
    if not samples:
        raise JobError("The table has no rows below its header. Add the samples.")
    spanning = [record for record in kept if record.last_line > record.line]
    is_padded = source.is_padded()
    joined = {record: source.could_be_rows(record, width, is_padded) for record in spanning}
    notes += [*_empty_rows(body, width), *check_joined(joined, width), *totals]
    notes += _check_widths(samples, names)
    repeats = [line for line, cells in samples if header and width > 1 and cells == header.cells]
    notes += note_lines(REPEATED_HEADER, repeats)
    rows = tuple(_fit_width(line, cells, width) for line, cells in samples)
    lines = tuple(line for line, _ in samples)
    separator = source.separator if width > 1 and source.separator != " " else ","
    table = CsvTable(names, rows, lines, tuple(notes), separator)
    return table if wanted and names else _without_margins(table)


def _fitness(rows: Sequence[Cells], wanted: Sequence[str]) -> tuple[int, float]:
    """Rate a separator by how early it reveals the wanted names, then by rows of equal width."""
    if not rows:
        return 0, 0.0
    if (named := find_named_row(rows, wanted)) is not None:
        widths = [len(row) for row in rows[named:]]
        return MAX_TITLE_ROWS - named, widths.count(widths[0]) / len(widths) + (widths[0] > 1)
    width, count = Counter(len(row) for row in rows).most_common(1)[0]
    return 0, count / len(rows) if width > 1 else 0.0


def find_start(
    filled: Sequence[Record], wanted: Sequence[str]
) -> tuple[Record | None, int, list[str]]:
    """Return the header if there is one, the line where samples start, and warnings."""
    rows = [record.cells for record in filled]
    notes = []
    place = find_named_row(rows, wanted)
    if place is None:
        place = _first_whole_row(rows)
        if _counts_columns(rows[place]) and len(rows) > place + 1:
            notes.append(
                f"Line {filled[place].line} is read as a header, because it numbers the columns as "
                "pandas does. If it is a sample, add a header above it."
            )
        elif not _is_header(rows[place]):
            first = next((n for n in range(place) if not _is_header(rows[n])), place)
            start_line = filled[first - 1].last_line + 1 if first else 1
            return None, start_line, note_lines("Skipped as a title", _lines(filled[:first]))
    width = _filled_width(rows[place])
    above = [
        record
        for record in filled[:place]
        if _filled_width(record.cells) >= width or any(map(is_number, record.cells))
    ]
    notes += note_lines("Skipped above the header", _lines(above))
    return filled[place], filled[place].last_line + 1, notes


def find_named_row(rows: Sequence[Cells], wanted: Sequence[str]) -> int | None:
    """Return the first of the top rows that has all wanted names."""
    names = {_normalize(name) for name in wanted}
    top = enumerate(rows[:MAX_TITLE_ROWS] if names else ())
    return next((n for n, row in top if names <= {_normalize(cell) for cell in row}), None)


def _first_whole_row(rows: Sequence[Cells]) -> int:
    """Return the first row that reaches as far to the right as most rows do."""
    ends = [_filled_width(row) for row in rows]
    usual = _usual(ends)
    return next(n for n, end in enumerate(ends) if end >= usual)


def _is_header(row: Cells) -> bool:
    """Check whether a row holds words and no numbers.

    >>> _is_header(("", "a", "b")), _is_header(("1.5", "x")), _is_header(("NaN", "NaN"))
    (True, False, False)
    """
    cells = [cell for cell in row if cell.strip()]
    return not any(map(is_number, cells)) and not all(map(is_missing, cells))


def _counts_columns(row: Cells) -> bool:
    """Check whether the numbers in a row are 0, 1, 2 and so on."""
    numbers = [cell.strip() for cell in row if is_number(cell)]
    return len(numbers) > 2 and numbers == [str(place) for place in range(len(numbers))]


def _is_null(record: Record) -> bool:
    """Check whether a record is `""`, which is how a single column holds an empty value."""
    return record.cells == ("",)


def _empty_rows(body: Sequence[Record], width: int) -> list[str]:
    """Report empty rows that may be samples. Blank lines count only in a single column."""
    if width > 1:
        lines = [record.line for record in body if len(record.cells) > 1 and record.is_empty]
    else:
        end = max(record.line for record in body if record.cells)
        lines = [r.line for r in body if r.line <= end and r.is_empty and not _is_null(r)]
    return note_lines(SKIPPED_AS_EMPTY, lines)


def check_joined(could_be_rows: Mapping[Record, bool], width: int) -> list[str]:
    """Refuse stray quotes that join rows, given the verdict on each record of several lines.

    It is only a warning if another such record shows that the file has texts with line breaks, or
    if a single column has no separators that could tell rows from such a text.
    """
    joined = [record for record, verdict in could_be_rows.items() if verdict]
    if not joined:
        return []
    spans = join_some([f"{record.line} to {record.last_line}" for record in joined], ", ")
    note = (
        f"Quotes join lines {spans} into one row{' each' if len(joined) > 1 else ''}. If these "
        "lines are separate rows, remove the quotes."
    )
    if width > 1 and all(could_be_rows.values()):
        raise JobError(f"{note} If they are one text, save the table as .xlsx, JSON or Parquet.")
    return [note]


def _check_widths(samples: Sequence[tuple[int, Cells]], names: Cells) -> list[str]:
    """Refuse the rare rows in which a missing or extra separator may have shifted the values.

    If many rows differ, the program that wrote them leaves out empty cells at the end.
    """
    if not names:
        return []
    most = max(_usual(len(cells) for _, cells in samples), len(names))
    needed = _filled_width(names)
    uneven = {line: cells for line, cells in samples if not needed <= len(cells) <= most}
    shifted = [line for line, cells in uneven.items() if len(cells) > 1]  # unlike a footnote
    if 0 < len(shifted) <= max(1, MAX_SHIFTED_SHARE * len(samples)):
        raise _wrong_width(shifted[0], len(uneven[shifted[0]]), needed)
    text = f"Check for shifted values, as the number of cells is not {needed}"
    return note_lines(text, [*uneven])


def _wrong_width(line: int, num_cells: int, width: int) -> JobError:
    remedy = "Put quotes around values that contain the separator."
    if num_cells < width:
        remedy = "Add a separator for each empty cell, so that no value moves to another column."
    return JobError(
        f"Line {line} has {num_cells} cells, but the table has {width} columns. {remedy}"
    )


def note_lines(text: str, lines: Sequence[int], word: str = "line") -> list[str]:
    """Return a warning that lists some of the lines, or none if there are no lines."""
    listed = join_some([str(line) for line in lines], ", ")
    return [f"{text}: {word}{'s' if len(lines) > 1 else ''} {listed}."] if lines else []


def note_skipped(missing: str, places: Sequence[str]) -> list[str]:
    """Return a warning about the samples that cannot be used without a missing part."""
    return [f"Skipped because {missing} is missing: {join_some(places, ', ')}."] if places else []


def _lines(records: Iterable[Record]) -> list[int]:
    return [record.line for record in records]


def _fit_width(line: int, cells: Cells, width: int) -> Cells:
    """Add or remove empty cells at the end of a row, where spreadsheets differ."""
    if len(cells) > width and _filled_width(cells) > width:
        raise _wrong_width(line, _filled_width(cells), width)
    return cells[:width] + ("",) * (width - len(cells))


def _without_margins(table: CsvTable) -> CsvTable:
    """Remove unnamed columns that are empty at either side, and the index of pandas or R."""
    names = table.names or ("",) * len(table.rows[0])
    used = [n for n, name in enumerate(names) if name or any(row[n].strip() for row in table.rows)]
    start, end = used[0], used[-1] + 1
    labels = {row[start].strip() for row in table.rows}
    is_index = len(labels) == len(table.rows) and all(
        label.isdecimal() or not is_number(label) for label in labels
    )
    if table.names and not names[start] and is_index:
        start += 1
    rows = tuple(row[start:end] for row in table.rows)
    return replace(table, names=table.names[start:end], rows=rows)


def _filled_width(row: Cells) -> int:
    return next((n for n in range(len(row), 0, -1) if row[n - 1].strip()), 0)


def _usual(widths: Iterable[int]) -> int:
    """Return the most common width, and the larger one in a tie."""
    counts = Counter(widths)
    return max(counts, key=lambda width: (counts[width], width))


def _normalize(name: str) -> str:
    if len(name) > MAX_NAME_CHARS:  # The search for a header also meets long texts.
        return name
    visible = name.replace("\ufeff", "").replace("\u200b", "")
    return unicodedata.normalize("NFKC", " ".join(visible.split()).casefold())


def find_totals(
    rows: Sequence[Cells],
    lines: Sequence[int],
    candidates: Iterable[int],
    text_columns: Collection[int],
    classes: Collection[str],
) -> tuple[set[int], list[str]]:
    """Find the candidate rows that are labelled as totals and add up.

    Returns:
        Their indices, and a warning for each row with such a label.
    """
    totals = set[int]()
    notes = list[str]()
    group_start = 0
    class_names = {name.strip().casefold() for name in classes}
    for index in filter(None, candidates):  # The first row has nothing to add up.
        row = rows[index]
        place, label = next(((n, c.strip()) for n, c in enumerate(row) if c.lstrip()), (0, ""))
        if place in text_columns or not names_total(label, class_names):
            continue
        is_bare = not any(cell.strip() for cell in row[place + 1 :]) and len(rows[0]) > 1
        if (
            is_bare
            or _adds_up(row, rows, np.arange(group_start, index))
            or (totals and _adds_up(row, rows, np.delete(np.arange(index), [*totals])))
        ):
            totals.add(index)
            group_start = index + 1
        verdict = SKIPPED_AS_TOTAL if index in totals else READ_AS_SAMPLE
        notes.append(f"Line {lines[index]} ({label!r}){verdict}")
        if len(notes) - len(totals) == MAX_DOUBTS:
            break
    return totals, notes


def names_total(label: str, class_names: Collection[str]) -> bool:
    """Check whether a cell is a word such as "Total", and is not the name of a class."""
    is_label = len(label) <= MAX_LABEL_CHARS and bool(_LABEL.fullmatch(label))
    if is_label and ANY_SENTENCE in class_names:
        # "New York Total" labels a subtotal, but "what you mean" is a text.
        is_label = len(label.split()) <= (4 if "total" in label.casefold() else 2)
    return is_label and label.casefold() not in class_names


def _adds_up(row: Cells, rows: Sequence[Cells], above: NDArray[np.int64]) -> bool:
    """Check whether most nonzero numbers of a row are sums, means or counts of their columns."""

    def numbers(place: int) -> Sequence[Numbers]:
        if isinstance(rows, ColumnRows):
            return [each[above] for each in rows.columns[place].readings]
        return Column([rows[n][place] for n in above.tolist() if place < len(rows[n])]).readings

    stated = enumerate(map(readings, row))
    matches = [is_total(total, numbers(place)) for place, total in stated if any(total)]
    return 2 * sum(matches) > len(matches)


def is_total(stated: Sequence[float | None], column: Sequence[Numbers]) -> bool:
    """Check whether a number is a column's sum, mean or count, with either decimal mark."""
    for total, numbers in zip(stated, column, strict=True):
        values = numbers[~np.isnan(numbers)].tolist()
        if total is not None and values:
            rounding = 0.5001 * 10.0 ** -len(f"{total:f}".rstrip("0").partition(".")[2])
            wanted = (sum(values), sum(values) / len(values), len(values))
            if any(math.isclose(total, each, rel_tol=1e-3, abs_tol=rounding) for each in wanted):
                return True
    return False
