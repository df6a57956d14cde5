"""Finds the form of a request or file, for models that accept more than one set of inputs.

A text model also reads text pairs, and an image model also reads pixel values.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

import numpy as np

from coterie.config.table_spec import TableSpec
from coterie.data.files.data_file import DataFile
from coterie.data.files.sources import Data, DataSource, choose_encoding, reading
from coterie.data.files.table_folder import is_image_folder
from coterie.data.samples.arrays import TensorSpec
from coterie.data.samples.audio import AUDIO
from coterie.data.samples.images import IMAGES
from coterie.data.samples.sample_files import FileReader, Samples, expand_folder
from coterie.errors import JobError
from coterie.runs.log.event_text import printable
from coterie.serving.models.model import ServedModel, is_language_model

Form = tuple[TensorSpec, ...]

TABLES = (".csv", ".tsv", ".txt", ".xlsx")
FILES_WITH_NAMES = (".csv", ".tsv", ".json", ".jsonl", ".npz", ".xlsx", ".parquet")


def input_forms(model: ServedModel) -> tuple[Form, ...]:
    """Return every set of inputs that a model accepts, starting with that of its metadata."""
    preprocessing = getattr(model, "preprocessing", None)
    return (model.inputs, *getattr(preprocessing, "other_inputs", ()))


def reader_for(model: ServedModel, form: Form) -> FileReader:
    """Return the reader for one form of a model's inputs."""
    encoding = getattr(getattr(model, "preprocessing", None), "encoding", ())
    # A typo in a table of numbers must be reported, and must not turn its rows into records.
    return FileReader(
        form, getattr(model, "columns", ()), encoding, needs_text=form != model.inputs
    )


def forms_named(forms: Sequence[Form], names: Collection[str]) -> Sequence[Form]:
    """Return the forms that have one of these inputs, or all forms if none has."""
    return [form for form in forms if any(spec.name in names for spec in form)] or forms


def read_first[T](forms: Sequence[Form], read: Callable[[Form], T], refusal: type[Exception]) -> T:
    """Read with the first form that fits, or raise the first error if none does."""
    refusals = []
    for form in forms:
        try:
            return read(form)
        except refusal as error:
            refusals.append(error)
    raise refusals[0]


def read_in_any_form[T](
    forms: Sequence[Form],
    columns: Sequence[str],
    generates: bool,
    files: Sequence[DataFile],
    read: Callable[[Form], T],
) -> T:
    """Read files in the form that they have.

    Other fields of a file are ignored. So a file that has `text_pair` must not be read as single
    texts, even if it cannot be read as pairs.
    """
    if generates and any(file.suffix.lower() in TABLES for file in files):
        forms = forms[:1]  # A table of prompts must not be mistaken for token ids.
    if not columns:
        for form in forms[1:]:
            name = form[-1].name
            if name != forms[0][-1].name and any(_mentions(file, name) for file in files):
                return read(form)
    return read_first([form for form in forms if len(form) <= len(forms[0])], read, JobError)


def _mentions(file: DataFile, name: str) -> bool:
    if file.suffix.lower() not in FILES_WITH_NAMES:
        return False
    try:
        return any(part.mentions(name.encode()) for part in file.files())
    except OSError, JobError:  # The reader reports it.
        return False


def as_run_reads(data: DataSource, spec: object, encoding: str = "") -> DataSource:
    """Give new data its encoding, and the rules by which the run has read its own data."""
    table = spec if isinstance(spec, TableSpec) else None
    texts = [file for file in data.files() if file.path.is_file() and _is_text(file)]
    encoding, notes = choose_encoding(texts, encoding, getattr(spec, "encoding", None))
    for note in notes:
        print(printable(note), file=sys.stderr)
    return data.read_as(encoding, bool(table and table.skips_sums))


def _is_text(file: DataFile) -> bool:
    with reading(file):
        return file.suffix not in (*IMAGES, *AUDIO)


def read_files(paths: Sequence[Data], model: ServedModel) -> tuple[Samples, list[str]]:
    """Return the samples of all files in order, and the file of each unless one file was named."""
    files = [file for path in paths for file in expand_folder(path)]
    parts = read_in_any_form(
        input_forms(model),
        getattr(model, "columns", ()),
        is_language_model(model),
        files,
        lambda form: [reader_for(model, form).read(file) for file in files],
    )
    for file, part in zip(files, parts, strict=True):
        for name, values in part.items():
            if values.shape[1:] != (first := parts[0][name].shape[1:]):
                raise JobError(
                    f"The samples of {file} have the shape {list(values.shape[1:])}, but those of "
                    f"{files[0]} have {list(first)}. Give these files in separate commands."
                )
    joined = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    sizes = [len(next(iter(part.values()))) for part in parts]
    origins = [str(file) for file, size in zip(files, sizes, strict=True) for _ in range(size)]
    is_folder = isinstance(paths[0], Path) and is_image_folder(paths[0])
    return joined, origins if len(files) > 1 or is_folder else []
