"""Reads the samples for a model from files: arrays, tables, JSON, texts and images."""

from __future__ import annotations

import io
import re
import sys
import zipfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.column_spec import ColumnSpec
from coterie.config.installed import require_package
from coterie.data.features.column_cells import without_marks
from coterie.data.features.table_encoding import (
    known_values,
    read_columns,
    record_cells,
    unfamiliar_values,
)
from coterie.data.files.data_file import EXCEL, DataFile
from coterie.data.files.pieces import Piece
from coterie.data.files.sources import Data, files_of
from coterie.data.files.sources import reading as reading
from coterie.data.files.table_folder import is_image_folder
from coterie.data.samples.arrays import TensorSpec, fit_array
from coterie.data.samples.audio import AUDIO
from coterie.data.samples.images import IMAGES, list_images, note_stacks, refuse_unread_images
from coterie.data.samples.json_samples import JsonSamples, as_id, parse_json
from coterie.data.tables.csv_table import (
    MAX_TITLE_ROWS,
    SEPARATORS,
    SKIPPED_AS_EMPTY,
    TEXT_COLUMN,
    CsvTable,
    find_named_row,
    note_lines,
    parse_csv,
)
from coterie.data.tables.records import (
    JSON_SUFFIXES,
    PARQUET,
    as_records,
    json_cells,
    note_by_position,
    read_parquet,
    read_records,
)
from coterie.errors import JobError
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.runs.log.event_text import join_some, printable

Samples = dict[str, NDArray[Any]]
RECORD_FILES = (".csv", ".tsv", ".txt", ".data", EXCEL, PARQUET, *JSON_SUFFIXES)


@dataclass(frozen=True)
class FileReader:
    """Reads files as the inputs of a model."""

    specs: Sequence[TensorSpec]
    columns: Sequence[str] = ()  # the table columns that the model reads, in its order
    encoding: Sequence[ColumnSpec] = ()  # set for a table task, which has an input for each column
    needs_text: bool = False  # whether records are accepted only if they have a column of text

    def read(self, path: Path | DataFile) -> Samples:
        """Return a file's samples by input name, or raise `JobError` if they do not fit."""
        file = DataFile(path, str(path)) if isinstance(path, Path) else path
        readers: dict[str, Callable[[DataFile], Samples]] = {
            ".npy": self._read_arrays,
            ".npz": self._read_arrays,
            ".csv": self._read_table,
            ".tsv": self._read_table,
            EXCEL: self._read_table,
            PARQUET: self._read_parquet,
            ".json": self._read_json,
            ".jsonl": self._read_json,
            ".txt": self._read_lines,
            **dict.fromkeys(IMAGES, self._read_image),
        }
        with reading(file):
            file.path.stat()
            if self._reads_records:
                return self._read_records(file)
            if self._content == "audio":
                if file.suffix not in AUDIO:
                    raise JobError(f"The model reads audio. Give it {', '.join(AUDIO)} files.")
                return self._fit([[file.read_bytes() if file.is_compressed else file.path]])
            if (read := readers.get(file.suffix)) is None:
                raise JobError(
                    f"This type of file is not supported. Save it as {', '.join([*readers][:9])} "
                    "or an image."
                )
            return read(file)

    def read_request(self, content: Any) -> Samples:
        """Return the samples in parsed JSON, as `read` does for a file."""
        if self._reads_records:
            return self._from_records(json_cells(JsonSamples(content), self.columns))[0]
        return self._fit(*JsonSamples(content).inputs(self.specs, self.columns))

    def cells(self, file: DataFile, column: str) -> list[str]:
        """Return the text of another column, for the same rows that `read` returns."""
        is_csv = file.suffix not in (PARQUET, *JSON_SUFFIXES)
        with reading(file):
            if file.suffix in JSON_SUFFIXES:
                return ["" if each is None else str(each) for each in json_column(file, column)]
            if not is_csv or self._reads_records:
                names = dict.fromkeys([*self.columns, column] if is_csv else [column])
                return read_records(file, [*names], known_values(self.encoding)).column(column)
            texts = self.text_columns if self._content == "text" else ()

            def parse(text: str) -> list[str]:
                table = parse_csv(
                    text, [*(texts or self.columns), column], texts, is_sheet=file.suffix == EXCEL
                )
                return table.select([column]).column(column)

            return file.parse("a table", parse)

    @property
    def _reads_records(self) -> bool:
        return bool(self.encoding) or self._content == "record"

    def reads_lines(self, file: DataFile) -> bool:
        """Check whether each line of a file is a text for a table's model with only that column."""
        if file.suffix != ".txt" or [column.kind for column in self.encoding] != ["text"]:
            return False
        if isinstance(file, Piece):  # A table in a .txt file is never divided.
            return True
        with closing(file.lines()) as lines:
            top = [*islice(filter(str.strip, lines), MAX_TITLE_ROWS)]
        # Spreadsheets save tables as .txt files with tabs, and may put a title above the header.
        rows = [line.split("\t") for line in top if "\t" in line]
        rows = [*(line.split(each) for line in top[:1] for each in SEPARATORS), *rows]
        names = [tuple(cell.strip().strip('"') for cell in row) for row in rows]
        return find_named_row(names, self.columns) is None

    def _read_records(self, file: DataFile) -> Samples:
        if file.suffix not in RECORD_FILES:
            raise JobError(
                "The model reads records by column name. Save them as CSV, Excel, Parquet or JSON."
            )
        if self.reads_lines(file):
            lines = _filled_lines(file)
            table = CsvTable((*self.columns,), [(text,) for text in lines.values()], [*lines])
        else:
            table = read_records(file, self.columns, known_values(self.encoding), by_position=True)
        table = without_marks(table, {column.name: column.missing for column in self.encoding})
        samples, notes = self._from_records(table)
        warn(file, [*table.notes, *notes, *unfamiliar_values(table, samples, self.encoding)])
        return samples

    def _from_records(self, table: CsvTable) -> tuple[Samples, list[str]]:
        if self.encoding:
            return read_columns(table, self.encoding)
        return {self.specs[0].name: record_cells(table, self.needs_text)}, []

    @property
    def text_columns(self) -> Sequence[str]:
        names = [spec.name for spec in self.specs]
        return self.columns or (names if len(names) > 1 else [TEXT_COLUMN])

    @property
    def _content(self) -> str:
        return self.specs[0].content

    def _fit(self, values: Sequence[Any], num_samples: int | None = None) -> Samples:
        """Convert the values of each input, and check that no samples were merged or split."""
        if len(values) != len(self.specs):
            names = ", ".join(spec.name for spec in self.specs)
            raise JobError(f"The model has the inputs {names}. Give them by name in .npz or JSON.")
        pairs = zip(self.specs, values, strict=True)
        samples = {spec.name: fit_array(each, spec, num_samples) for spec, each in pairs}
        if len({len(each) for each in samples.values()}) != 1:
            counts = ", ".join(f"{name} has {len(each)}" for name, each in samples.items())
            raise JobError(f"The inputs differ in their number of samples: {counts}. Correct them.")
        return samples

    def _read_arrays(self, file: DataFile) -> Samples:
        arrays = _load_arrays(file)
        if len(arrays) == 1 and (len(self.specs) == 1 or "" in arrays):
            return self._fit([*arrays.values()])
        if missing := [spec.name for spec in self.specs if spec.name not in arrays]:
            raise JobError(
                f"There is no array {', '.join(missing)} among {', '.join(arrays) or 'none'}. Save "
                "each input under its name."
            )
        return self._fit([arrays[spec.name] for spec in self.specs])

    def _read_table(self, file: DataFile) -> Samples:
        self._refuse_for_images("a table")
        if self._content == "text":
            return self._read_text_table(file)

        def parse(text: str) -> CsvTable:
            table = parse_csv(text, self.columns, is_sheet=file.suffix == EXCEL)
            # Without a header, `select` fails unless each position stands for one named column.
            if self.columns and (table.names or len(table.rows[0]) != len(self.columns)):
                table = table.select(self.columns)
            return table

        table = file.parse("a table", parse)
        warn(file, [*table.notes, *self._note_column_order(table)])
        numbers = table.numbers()
        if table.names:
            return self._fit([numbers], len(numbers))
        samples = self._fit([numbers])
        if len(samples[self.specs[0].name]) < len(numbers):  # as numpy.savetxt writes one sample
            warn(file, [f"The {len(numbers)} rows together have the shape of one sample."])
        return samples

    def _note_column_order(self, table: CsvTable) -> list[str]:
        """Return a warning if only the model or only the table names its columns."""
        if len(table.rows[0]) == 1 or bool(self.columns) == bool(table.names):
            return []
        return [note_by_position(self.columns) if self.columns else note_file_order(table.names)]

    def _refuse_unread_pair(self, names: Iterable[str]) -> None:
        """Raise JobError if single texts would be read beside a column such as `Text Pair`."""
        if self._content != "text" or self.columns or len(self.specs) > 1:
            return
        for name in names:
            if re.fullmatch(r"\s*text[-_ ]?pair\s*", name, re.IGNORECASE):
                raise JobError(
                    f"The column {name} would not be read. If the model reads pairs, rename it to "
                    "text_pair. To read single texts, add --use 'columns=[text]'."
                )

    def _read_text_table(self, file: DataFile) -> Samples:
        wanted = self.text_columns

        def parse(text: str) -> CsvTable:
            table = parse_csv(text, wanted, texts=wanted, is_sheet=file.suffix == EXCEL)
            self._refuse_unread_pair(table.names)
            return table.select(wanted)

        table = file.parse("a table", parse)
        rows = zip(table.line_numbers, table.rows, strict=True)
        empty = [line for line, row in rows if not all(map(str.strip, row))]
        warn(file, [*table.notes, *note_lines("The model is given an empty text", empty)])
        if len(wanted) == len(self.specs):
            return self._fit([*zip(*table.rows, strict=True)], len(table.rows))
        return self._fit([table.rows], len(table.rows))

    def _read_json(self, file: DataFile) -> Samples:
        self._refuse_for_images("JSON")
        is_lines = file.suffix == ".jsonl"

        def inputs(text: str) -> tuple[list[Any], int | None]:
            found = parse_json(text, is_lines)
            values = found.inputs(self.specs, self.columns)
            first = found.content[0] if isinstance(found.content, list) else found.content
            self._refuse_unread_pair(first if isinstance(first, dict) else ())
            return values

        return self._fit(*file.parse("JSON", inputs))

    def _read_parquet(self, file: DataFile) -> Samples:
        self._refuse_for_images("a table")
        records = _as_json(as_records(read_parquet(file, None)))
        self._refuse_unread_pair(records[0])
        return self._fit(*JsonSamples(records).inputs(self.specs, self.columns))

    def _read_lines(self, file: DataFile) -> Samples:
        if self._content != "text":
            return self._read_table(file)  # spreadsheets save tab-separated tables as .txt
        filled = _filled_lines(file)
        return self._fit([[*filled.values()]], len(filled))

    def _read_image(self, file: DataFile) -> Samples:
        if self._content != "image":
            raise JobError(
                "The model does not read images. Name a transform that prepares them, with "
                "--use content=image --use transform=my_task:prepare or in the job's task.use."
            )
        if file.suffix in (".gif", ".tif", ".tiff") and _has_frames(file.path):
            warn(file, note_stacks([file.path.name]))
        return self._fit(
            [[file.read_bytes() if file.is_compressed else file.path]]
        )  # A folder of photos may not fit in memory.

    def _refuse_for_images(self, found: str) -> None:
        if self._content == "image":
            raise JobError(
                f"The model reads images, not {found}. Give image files, or pixels in a .npy file."
            )


def note_file_order(names: Sequence[str]) -> str:
    """Return the warning for a model that reads a vector of numbers from named columns."""
    return (
        f"The model does not name its columns, so it reads {join_some(names, ', ')} in the order "
        "of the file. To choose them by name, add --use 'columns=[NAME, ...]'."
    )


def json_column(file: DataFile, column: str) -> list[Any]:
    """Return a field of each JSON record, or raise JobError unless it holds single values."""
    found = file.parse("JSON", lambda text: parse_json(text, file.suffix == ".jsonl"))
    rows = [[as_id(cell)] for (cell,) in found.rows([column], by_position=False)]
    json_cells(JsonSamples(rows, found.lines), [column])
    return [cell for (cell,) in rows]


def _as_json(value: Any) -> Any:
    """Turn values that JSON lacks, such as dates and decimals, into texts."""
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, dict):
        return {name: _as_json(each) for name, each in value.items()}
    return [*map(_as_json, value)] if isinstance(value, list | tuple) else str(value)


def _filled_lines(file: DataFile) -> dict[int, str]:
    """Return the lines that are not blank by their numbers, and warn about the others."""
    lines = file.parse("texts", str).replace("\r\n", "\n").replace("\r", "\n").split("\n")
    filled = {number: line for number, line in enumerate(lines, start=1) if line.strip()}
    if not filled:
        raise JobError("The file has no samples. Check its content.")
    skipped = [n for n in range(1, max(filled)) if n not in filled]
    warn(file, note_lines(SKIPPED_AS_EMPTY, skipped))
    return filled


def warn(path: Data, notes: Iterable[str]) -> None:
    """Print warnings about a file or folder."""
    if isinstance(path, Piece):
        path.notes.extend(map(path.renumbered, notes))
        return
    for note in notes:
        print(printable(f"{WARNING_PREFIX}{path}: {note}"), file=sys.stderr)


def _load_arrays(file: DataFile) -> Mapping[str, NDArray[Any]]:
    """Return a file's arrays by name. The array of a .npy file has an empty name."""
    try:
        with (
            io.BytesIO(file.read_bytes()) if file.is_compressed else file.path.open("rb") as stream
        ):
            found = np.load(stream, allow_pickle=False)
            return {"": found} if isinstance(found, np.ndarray) else dict(found)
    except JobError:
        raise
    except (ValueError, EOFError, zipfile.BadZipFile) as error:
        raise JobError(
            "The file is damaged, holds Python objects, or is not a NumPy file. Save arrays of "
            "numbers or texts with numpy.save."
        ) from error


def _has_frames(path: Path) -> bool:
    require_package("PIL", "an image")
    from PIL import Image

    try:
        with Image.open(path) as image:
            return bool(getattr(image, "is_animated", False))
    except OSError, ValueError, Image.DecompressionBombError:  # decoding reports the cause
        return False


def expand_folder(path: Data, is_audio: bool = False) -> list[DataFile]:
    """Return the images or audio files below a folder, or else the files that a name means."""
    if not isinstance(path, Path) or not is_image_folder(path):
        return files_of(path)
    if not is_audio:
        refuse_unread_images(path)
    images, notes = list_images(path, AUDIO, "audio") if is_audio else list_images(path)
    warn(path, notes)
    return [DataFile(image, str(image)) for image in images]
