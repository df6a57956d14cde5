"""Divides a data file into small files of the same format, which the usual readers then parse.

A file is divided only if each of its rows means the same in a piece as in the whole file.
"""

from __future__ import annotations

import csv
import io
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain, islice
from typing import Any, TypeVar

import numpy as np

from coterie.config.installed import require_package
from coterie.data.files.broken_records import intact_csv, intact_json, is_json, json_records
from coterie.data.files.data_file import CHUNK_BYTES, EXCEL, PARQUET, TOO_LONG, DataFile, reading
from coterie.data.files.size_limits import MAX_RECORD_BYTES, record_too_long
from coterie.data.tables import csv_table
from coterie.data.tables.excel import check_calculated
from coterie.data.tables.sum_rows import NUM_LAST_ROWS, NUM_PROBED_ROWS, may_end_in_sum
from coterie.errors import JobError

T = TypeVar("T")
WHOLE_BYTES = 1 << 20
MAX_ROWS = 4096
DOCUMENTS = (".json", EXCEL)  # They are held whole, and divided only to find their bad rows.
NUM_TOP_LINES = 2000  # from which the separator and the header are detected
_PLACES = re.compile(r"\b(lines?|rows?|record|sample) \d+((, | to )\d+)*", re.IGNORECASE)
_DAMAGE = re.compile("[\0\ud800-\udfff]")
# A number such as 1,5 or 1.250.000 decides what 1.250 means in all other rows.
_SETS_DECIMAL_MARK = re.compile(r"\0[^\d\0]{0,4}\d[\d.\s']*(,\d+|(\.\d{3}){2})[^\d\0]{0,8}\0")
_AMBIGUOUS = re.compile(r"\d[.,]\d{3}(?!\d)")
# Such a number contradicts a decimal comma in another row, or depends on it.
_NEEDS_DECIMAL_MARK = re.compile(r"\.\d|\d,\d{3}(?!\d)")


class Indivisible(Exception):
    """A file can only be read as a whole."""


@dataclass(frozen=True)
class Piece(DataFile):
    """Consecutive rows of a file. It collects the warnings about them in `notes`."""

    rows: Any = ()  # a list of texts, an array or an Arrow table
    head: str = ""  # the lines up to the header
    offset: int = 0  # turns the number of a line or row in the piece into that in the file
    notes: list[str] = field(default_factory=list)

    @property
    def is_compressed(self) -> bool:
        return True  # Readers then call `read_bytes` instead of opening the path.

    def read_unicode(self) -> bytes:
        return self._content

    def read_bytes(self) -> bytes:
        return self._content

    @cached_property
    def _content(self) -> bytes:
        if isinstance(self.rows, list):
            return self._checked(self._text())
        content = io.BytesIO()
        if isinstance(self.rows, np.ndarray):
            np.save(content, self.rows)
        else:
            from pyarrow import parquet

            options = {"compression": "none", "use_dictionary": False, "write_statistics": False}
            parquet.write_table(self.rows, content, **options)
        return content.getvalue()

    def _text(self) -> str:
        return self.head + "".join(self.rows)

    def num_places(self) -> int:
        """Count the lines or rows by which the numbers of the next piece are higher."""
        if self.suffix == EXCEL:  # A line break within a cell does not start a row.
            return "".join("".join(self.rows).split('"')[::2]).count("\n")
        return _num_lines(self.rows)

    def _checked(self, text: str) -> bytes:
        """Encode the text, or raise JobError for its first damaged line."""
        with suppress(UnicodeEncodeError):
            if "\0" not in text:
                return text.encode()
        check_calculated(text)
        damage = _DAMAGE.search(text)
        assert damage is not None
        line = _num_lines([text[: damage.end()]])
        if damage[0] == TOO_LONG:
            raise record_too_long(line)
        problem = "a NUL byte" if damage[0] == "\0" else "a byte that is not valid in its encoding"
        near = _DAMAGE.sub("\ufffd", text[max(0, damage.start() - 20) : damage.end()])
        raise JobError(
            f"Line {line} has {problem}, at the end of {near.splitlines()[-1]!r}. Correct it, or "
            "name the file's encoding with --encoding."
        )

    def repaired(self) -> Piece:
        """Return the piece without damaged bytes and open quotes, so that its IDs can be read."""
        if not isinstance(self.rows, list):
            return self
        rows = [_DAMAGE.sub("\ufffd", row) for row in self.rows]
        if self.head.startswith("sep="):
            (source,) = csv_table.CsvText.candidates(self.head)
            width = len(source.preview()[-1])
            return replace(self, rows=[intact_csv(row, source.separator, width) for row in rows])
        return replace(self, rows=[*map(intact_json, rows)])

    def renumbered(self, text: str) -> str:
        def shift(places: re.Match[str]) -> str:
            return re.sub(r"\d+", lambda number: str(int(number[0]) + self.offset), places[0])

        return self.name.join(_PLACES.sub(shift, each) for each in text.split(self.name))

    def isolate(self, read: Callable[[DataFile], T]) -> Iterator[tuple[Piece, T | JobError]]:
        """Read the piece, and halve it until each error belongs to a single row."""
        try:
            result: T | JobError = read(self)
        except JobError as error:
            result = JobError(self.renumbered(str(error)))
        if not (isinstance(result, JobError) and (middle := len(self.rows) // 2)):
            yield self, result
            return
        first = replace(self, rows=self.rows[:middle], notes=[])
        yield from first.isolate(read)
        offset = self.offset + first.num_places()
        yield from replace(self, rows=self.rows[middle:], offset=offset, notes=[]).isolate(read)


class _JsonPiece(Piece):
    """Records of a JSON document, which messages name by their numbers instead of their lines."""

    def _text(self) -> str:
        # Like a line break, a tab is valid only between values.
        return f"[{','.join(self.rows)}]".replace("\r", "\t").replace("\n", "\t")

    def num_places(self) -> int:
        return len(self.rows)

    def renumbered(self, text: str) -> str:
        text = re.sub(r"\bLine 1\b", "Record 1", text)
        return super().renumbered(re.sub(r"\bline 1\b", "record 1", text))


def is_large(file: DataFile) -> bool:
    """Check whether a file is divided to save memory, and not only to find its bad rows."""
    with reading(file):
        if file.suffix in DOCUMENTS:
            return False
        return sum(part.path.stat().st_size for part in file.files()) > WHOLE_BYTES


def pieces_of(file: DataFile, columns: Sequence[str], are_texts: bool) -> Iterator[Piece]:
    """Yield the pieces of a file whose `columns` are read. It may raise `Indivisible` midway."""
    for part in file.files() if file.suffix == PARQUET else [file]:
        head, offset = "", 0
        kind = Piece
        if part.suffix in (PARQUET, ".npy") and not part.is_compressed:
            groups = _tables(part) if part.suffix == PARQUET else _arrays(part)
        elif part.suffix in (".jsonl", ".ndjson") or (part.suffix == ".txt" and are_texts):
            groups = _grouped(_lines(part))
        elif part.suffix in (".csv", ".tsv"):
            records = _csv_records(part, columns, are_texts)
            head, offset, groups = next(records)[0], -1, _grouped(records)
        elif part.suffix == EXCEL:
            records = _csv_records(part, columns, are_texts)
            head = next(records)[0].partition("\n")[2]  # A sheet needs no line for its separator.
            groups = _grouped(records)
        elif part.suffix == ".json":
            kind = _JsonPiece
            groups = _grouped((each, False) for each in _json_records(part))
        else:
            raise Indivisible
        for rows in groups:
            origin = part.path, part.name, part.part
            piece = kind(*origin, partition=part.partition, rows=rows, head=head, offset=offset)
            yield piece
            offset += piece.num_places()


def _num_lines(rows: Any) -> int:
    if not isinstance(rows, list):
        return len(rows)
    text = "".join(rows)
    num_ends = text.count("\n") + (text.count("\r") - text.count("\r\n") if "\r" in text else 0)
    return num_ends + (text[-1:] not in "\r\n")


def _tables(file: DataFile) -> Iterator[Any]:
    require_package("pyarrow", "a Parquet file")
    from pyarrow import ArrowException, Table, parquet

    options = {"buffer_size": CHUNK_BYTES, "pre_buffer": False, "coerce_int96_timestamp_unit": "us"}
    try:
        with parquet.ParquetFile(file.path, **options) as reader:
            size = _rows_per_piece(file, reader.metadata.num_rows)
            for batch in reader.iter_batches(size, use_threads=False):
                yield Table.from_batches([batch])
    except ArrowException:  # The reader of whole files explains it.
        raise Indivisible from None


def _arrays(file: DataFile) -> Iterator[Any]:
    try:
        size = _rows_per_piece(file, num_rows := len(np.load(file.path, "r")))
        for start in range(0, num_rows, size):  # A lasting map would keep its pages in memory.
            yield np.array(np.load(file.path, "r")[start : start + size])
    except ValueError, TypeError, LookupError, EOFError:
        raise Indivisible from None


def _rows_per_piece(file: DataFile, num_rows: int) -> int:
    return max(1, min(MAX_ROWS, num_rows * CHUNK_BYTES // file.path.stat().st_size))


def _grouped(records: Iterable[tuple[str, bool]]) -> Iterator[list[str]]:
    """Group records into pieces. A blank one joins the next row, so that it is still reported."""
    rows: list[str] = []
    blanks, size = "", 0
    for text, is_blank in records:
        if is_blank:
            blanks += text
            continue
        if rows and (len(rows) == MAX_ROWS or max(size, len(text)) > CHUNK_BYTES):
            yield rows
            rows, size = [], 0
        rows.append(blanks + text)
        blanks, size = "", size + len(text)
    if rows:
        yield [*rows[:-1], rows[-1] + blanks]


def _lines(file: DataFile) -> Iterator[tuple[str, bool]]:
    for number, line in enumerate(file.lines()):
        if not number and re.match(r"\s*([\[{]\s*$|\[\{)", line):  # It is one JSON document.
            raise Indivisible
        yield line, line.isspace()


def _json_records(file: DataFile) -> list[str]:
    lines = [line for line in file.lines() if not line.isspace()]
    if lines[1:] and is_json(lines[0]):  # JSON Lines often have this suffix too.
        return lines
    if not (records := json_records("".join(lines))):
        raise Indivisible
    return records


def _csv_records(
    file: DataFile, columns: Sequence[str], are_texts: bool
) -> Iterator[tuple[str, bool]]:
    """Yield the head of a table, and then the text of each record and whether it is blank."""
    top = [*islice(lines := file.lines(), NUM_TOP_LINES)]
    start = [*csv_table.preview_lines(top)]
    source = csv_table.choose_separator("".join(start), columns, are_texts)
    preview = source.preview()
    place = csv_table.find_named_row(preview, columns)
    header = preview[place or 0] if preview else ("",)
    has_header = place is not None or all(map(csv_table.is_word, header))
    is_plain = source.lines == start[source.first_line - 1 :] and not source.is_padded()
    if not (has_header and is_plain and source.separator in csv_table.SEPARATORS):
        raise Indivisible
    texts = csv_table.text_places(header, columns if are_texts else ())
    records = _split_records(chain(top, lines), source.separator)
    head = f"sep={source.separator}\n"
    for text, cells in records:
        head += text
        if tuple(cells) == header:
            break
    else:
        raise Indivisible
    if _DAMAGE.search(head):
        raise Indivisible
    sets_mark = False
    needs_mark = False
    ends: list[tuple[str, ...]] = []  # the header, the first rows and the last ones
    for text, cells in chain([(head, [*header])], records):
        place, label = next(((n, c.strip()) for n, c in enumerate(cells) if c.strip()), (0, ""))
        is_total = place not in texts and csv_table.names_total(label, ())
        if not (are_texts or file.suffix == EXCEL):
            joined = "\0".join(["", *cells, ""])
            if source.separator not in ",\t" and _AMBIGUOUS.search(joined):
                raise Indivisible
            sets_mark = sets_mark or bool(_SETS_DECIMAL_MARK.search(joined))
            needs_mark = needs_mark or bool(_NEEDS_DECIMAL_MARK.search(joined))
        if is_total or (sets_mark and needs_mark):
            raise Indivisible
        yield text, not label and (len(header) > 1 or cells != [""])
        if label and file.skips_sums:
            ends.append((*cells, *[""] * len(header))[: len(header)])
            del ends[1 + NUM_PROBED_ROWS : -NUM_LAST_ROWS]
    if may_end_in_sum(csv_table.CsvTable(header, tuple(ends[1:]), range(1, len(ends)))):
        raise Indivisible


def _split_records(lines: Iterator[str], separator: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the text and the cells of each record. A line with a stray quote is a record alone."""
    seen: list[str] = []
    again = deque[str]()  # the lines that an open quote has swallowed
    num_chars = 0

    def remembered() -> Iterator[str]:
        nonlocal num_chars
        while num_chars <= MAX_RECORD_BYTES and (
            line := again.popleft() if again else next(lines, "")
        ):
            seen.append(line)
            num_chars += len(line)
            yield line

    reader = csv.reader(remembered(), delimiter=separator, strict=True)
    while True:
        try:
            if (cells := next(reader, None)) is None:
                return
        except csv.Error:
            again.extendleft(reversed(seen[1:]))
            del seen[1:]
            cells = next(csv.reader(seen, delimiter=separator))
            if not "".join(cells).strip():  # A lone quote is not a blank row.
                cells = seen[:1]
            reader = csv.reader(remembered(), delimiter=separator, strict=True)
        yield "".join(seen), cells
        seen.clear()
        num_chars = 0
