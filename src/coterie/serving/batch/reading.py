"""Reads and checks all input files of a batch job, a large one piece by piece."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import numpy as np

from coterie.config.chat_options import ChatOptions
from coterie.data.files.data_file import PARQUET, DataFile, reading
from coterie.data.files.pieces import Indivisible, Piece, is_large, pieces_of
from coterie.data.progress import progress
from coterie.data.samples.arrays import as_objects
from coterie.data.samples.audio import AUDIO
from coterie.data.samples.images import IMAGES
from coterie.data.samples.sample_files import FileReader, json_column, warn
from coterie.data.tables.records import JSON_SUFFIXES
from coterie.errors import JobError
from coterie.serving.batch.ids import IdColumn
from coterie.serving.batch.messages import ModelInfo, count_rows
from coterie.serving.batch.spool import FILE, ID, LABELS, PLACE, Spool
from coterie.serving.inputs.extra_column import check_count, check_table, input_columns
from coterie.serving.inputs.input_forms import Form, read_in_any_form
from coterie.serving.models.model import Arrays

MAX_SIMILAR_NOTES = 3


class RowReader(Protocol):
    def read(self, file: DataFile) -> Arrays:
        """Return the inputs and the IDs of a file's rows."""

    def ids(self, file: DataFile) -> Sequence[Any]:
        """Return only the IDs."""

    def pieces(self, file: DataFile) -> Iterator[Piece]:
        """Yield groups of a file's rows. Raise `Indivisible` if it must be read whole."""


@dataclass(frozen=True)
class SampleReader:
    """Reads numbers, texts, records or images."""

    reader: FileReader
    id_column: IdColumn

    def read(self, file: DataFile) -> Arrays:
        samples = self.reader.read(file)
        if self.id_column.name:
            samples[ID] = as_objects(self.ids(file))
            check_count(file, self.id_column.name, len(samples[ID]), count_rows(samples))
        return samples

    def ids(self, file: DataFile) -> Sequence[Any]:
        if not self.id_column.name:
            return ()
        if file.suffix == PARQUET:
            return self.id_column.read_parquet(file)
        if file.suffix in JSON_SUFFIXES:
            with reading(file):
                return json_column(file, self.id_column.name)
        return self.reader.cells(file, self.id_column.name)

    def pieces(self, file: DataFile) -> Iterator[Piece]:
        reader = self.reader
        are_texts = reader.specs[0].content == "text" and not reader.encoding
        are_texts = are_texts or reader.reads_lines(file)
        return pieces_of(file, reader.text_columns if are_texts else reader.columns, are_texts)


@dataclass
class InputFiles:
    """Reads files into a spool, and tolerates up to `max_errors` unreadable rows."""

    spool: Spool
    files: Sequence[DataFile]
    id_column: IdColumn = field(default_factory=IdColumn)
    max_errors: int = 0
    names_files: bool = False  # whether each prediction names its file
    _shapes: dict[str, list[int]] = field(default_factory=dict)
    _advance: Callable[[int], object] = bool

    def read(self, model: ModelInfo, options: ChatOptions) -> None:
        """Read the files as prompts, or else in the first input form of the model that fits."""
        if model.is_language_model or self.files[0].suffix == ".jsonl":
            from coterie.serving.batch.prompts import prompt_reader

            options = replace(options, vision=model.vision)
            if prompts := prompt_reader(self.files, model, options, self.id_column):
                self._read_all(prompts)
                return
        columns = model.columns
        if name := self.id_column.name:
            for file in self.files:
                check_table(file, name)
            columns = columns or input_columns(model.forms[0], self.files[0], name)

        def read(form: Form) -> None:
            reader = FileReader(form, columns, model.encoding, needs_text=form != model.forms[0])
            self._read_all(SampleReader(reader, self.id_column))

        read_in_any_form(model.forms, columns, model.is_language_model, self.files, read)

    def _read_all(self, reader: RowReader) -> None:
        self.spool.truncate(0)
        self._shapes.clear()
        with progress("Reading the rows", 0) as self._advance:
            for file in self.files:
                if (error := _unreadable_sample(file)) is not None:
                    self._add_error(file, error)
                    continue
                if is_large(file) and self._read_pieces(reader, file):
                    continue
                try:
                    rows = reader.read(file)
                except JobError:
                    if not (self.max_errors and self._read_pieces(reader, file)):
                        raise
                else:
                    self._add(file, rows, len(self.spool))
        if len(self.spool.errors) == len(self.spool):
            raise JobError(self.spool.errors[0])

    def _read_pieces(self, reader: RowReader, file: DataFile) -> bool:
        """Add the rows of a file, or add nothing and return False if it cannot be divided."""
        start, shapes = len(self.spool), {**self._shapes}
        notes: dict[str, None] = {}
        try:
            for piece, rows in _isolated(reader, file):
                if isinstance(rows, JobError):
                    if file.suffix == ".npy" and len(self.spool) == start and not self.max_errors:
                        raise Indivisible  # The whole array may be one sample.
                    self._add_error(file, rows, _id_of_bad_row(reader, piece))
                elif count_rows(rows) != len(piece.rows):
                    raise Indivisible
                else:
                    self._add(file, rows, start)
                    notes |= dict.fromkeys(piece.notes)
        except Indivisible:
            self.spool.truncate(start)
            self._shapes = shapes
            return False
        warn(file, _without_repeats([*notes]))
        return len(self.spool) > start

    def _add(self, file: DataFile, rows: Arrays, file_start: int) -> None:
        for name in rows.keys() - LABELS:
            shape = [*rows[name].shape[1:]]
            if shape != (first := self._shapes.setdefault(name, shape)):
                raise JobError(
                    f"The samples of {file} have the shape {shape}, but those of {self.files[0]} "
                    f"have {first}. Give these files in separate commands."
                )
        number, size = len(self.spool) - file_start + 1, count_rows(rows)
        labels = {PLACE: as_objects(f"{file}, sample {n}" for n in range(number, number + size))}
        if self.names_files:
            labels[FILE] = np.full(size, file.name, object)
        self.spool.append({**labels, **rows})
        self._advance(size)

    def _add_error(self, file: DataFile, error: JobError, row_id: Any = None) -> None:
        if len(self.spool.errors) >= self.max_errors:
            raise too_many_errors(str(error), self.max_errors)
        labels = {PLACE: file.name, ID: row_id} | ({FILE: file.name} if self.names_files else {})
        self.spool.append({name: as_objects([cell]) for name, cell in labels.items()}, str(error))


def too_many_errors(text: str, max_errors: int | None) -> JobError:
    """Return the error that ends a job. The limit is None if the command has no such option."""
    if max_errors is None:
        return JobError(text)
    if max_errors:
        return JobError(f"{text} This exceeds --max-errors {max_errors}. Raise that limit.")
    return JobError(f"{text} To continue past bad rows, set --max-errors.")


def is_one_sample(file: DataFile) -> bool:
    """Check whether a file is an image or a recording, and therefore a single row."""
    return file.path.suffix.lower() in (*IMAGES, *AUDIO)


def _unreadable_sample(file: DataFile) -> JobError | None:
    """Return the error of an image or a recording that cannot be opened, such as a broken link."""
    try:
        with reading(file):
            if is_one_sample(file) and not file.path.is_fifo():
                file.path.open("rb").close()
    except JobError as error:
        return error
    return None


def _id_of_bad_row(reader: RowReader, row: Piece) -> Any:
    with suppress(JobError, ValueError):
        (found,) = reader.ids(row.repaired())
        return found
    return None


def _isolated(reader: RowReader, file: DataFile) -> Iterator[tuple[Piece, Arrays | JobError]]:
    with reading(file):
        for piece in reader.pieces(file):
            yield from piece.isolate(reader.read)


def _without_repeats(notes: Sequence[str]) -> Iterator[str]:
    counts = Counter[str]()
    for note in notes:
        counts[kind := re.sub(r"'.*'|[\d\W]", "", note)] += 1
        if counts[kind] <= MAX_SIMILAR_NOTES:
            yield note
    if num_more := sum(max(0, count - MAX_SIMILAR_NOTES) for count in counts.values()):
        yield f"There are {num_more:,} more warnings like these about later rows."
