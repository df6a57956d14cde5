"""Reads the samples that a model shall answer from files: arrays, tables, JSON, texts, images."""

from __future__ import annotations

import json
import sys
import zipfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.text_encoding import parse_text
from coterie.errors import JobError, quoted
from coterie.runs.buffered_log import WARNING_PREFIX
from coterie.serving.csv_table import TEXT_COLUMN, CsvTable, parse_csv
from coterie.serving.fit_array import fit_array
from coterie.serving.model import ServedModel, TensorSpec

IMAGES = (".png", ".jpg", ".jpeg", ".bmp", ".gif", ".tif", ".tiff", ".webp")


@dataclass(frozen=True)
class FileReader:
    """Reads files as the inputs of a model."""

    specs: Sequence[TensorSpec]
    columns: Sequence[str] = ()  # of tables, in the model's order

    @classmethod
    def for_model(cls, model: ServedModel) -> FileReader:
        """The reader for what a model is given."""
        return cls(model.inputs, getattr(model, "columns", ()))

    def read(self, path: Path) -> dict[str, NDArray[Any]]:
        """The samples of a file, by name of input; JobError for one that is no input."""
        readers: dict[str, Callable[[Path], Mapping[str, Any]]] = {
            ".npy": lambda path: self._name_single(self._load_array(path)),
            ".npz": self._read_archive,
            ".csv": self._read_table,
            ".tsv": self._read_table,
            ".json": self._read_json,
            ".jsonl": self._read_json,
            ".txt": self._read_lines,
            **dict.fromkeys(IMAGES, self._read_image),
        }
        read = readers.get(path.suffix.lower())
        if read is None:
            raise JobError(
                f"expected a file that ends in {', '.join([*readers][:7])} or in that of an image, "
                f"found {path.name}; save it as one of these"
            )
        try:
            found = read(path)
            samples = {spec.name: fit_array(found[spec.name], spec) for spec in self.specs}
        except JobError as error:
            raise JobError(f"{path}: {error}") from None
        except OSError as error:
            raise JobError(
                f"expected to read {path}, found {quoted(error)}; check the path"
            ) from None
        if len({len(values) for values in samples.values()}) != 1:
            raise JobError(f"{path}: expected as many samples of each input, found others")
        return samples

    @property
    def _content(self) -> str:
        return self.specs[0].content

    def _name_single(self, values: Any) -> dict[str, Any]:
        """The values of the model's single input; JobError if it has several."""
        if len(self.specs) > 1:
            names = ", ".join(spec.name for spec in self.specs)
            raise JobError(f"expected the inputs {names}, found one; use .npz or JSON, by name")
        return {self.specs[0].name: values}

    def _load_array(self, path: Path) -> Any:
        try:
            return np.load(path, allow_pickle=False)
        except (ValueError, EOFError, zipfile.BadZipFile) as error:
            raise JobError(
                f"expected arrays of numbers or texts as numpy.save writes them, found others "
                f"({error}); save them without objects"
            ) from error

    def _read_archive(self, path: Path) -> Mapping[str, Any]:
        with self._load_array(path) as archive:
            try:
                arrays = {name: archive[name] for name in archive.files}
            except ValueError as error:
                raise JobError(f"expected arrays without objects, found others ({error})") from None
        if len(arrays) == 1 and len(self.specs) == 1:
            return self._name_single(next(iter(arrays.values())))
        return self._check_names(arrays)

    def _check_names(self, found: Mapping[str, Any]) -> Mapping[str, Any]:
        if missing := [spec.name for spec in self.specs if spec.name not in found]:
            raise JobError(
                f"expected the inputs {', '.join(spec.name for spec in self.specs)}, found "
                f"{', '.join(found) or 'none'}; add {', '.join(missing)}"
            )
        return found

    def _read_table(self, path: Path) -> Mapping[str, Any]:
        self._refuse_for_images("a table")
        is_text = self._content == "text"
        wanted = self.columns or ([TEXT_COLUMN] if is_text else [])

        def parse(text: str) -> CsvTable:
            table = parse_csv(text, wanted)
            return table.select(wanted) if wanted and (table.names or is_text) else table

        table = parse_text(path.read_bytes(), "a table", parse)
        for note in table.notes:
            print(f"{WARNING_PREFIX}{path}: {note}", file=sys.stderr)
        if not is_text:
            return self._name_single(table.numbers())
        return self._name_single([row[0] for row in table.rows])

    def _read_json(self, path: Path) -> Mapping[str, Any]:
        self._refuse_for_images("JSON")
        is_lines = path.suffix.lower() == ".jsonl"
        samples = parse_text(path.read_bytes(), "JSON", _parse_lines if is_lines else _parse_json)
        if isinstance(samples, dict):
            samples = samples.get("instances", samples)  # as TensorFlow Serving's clients write it
        if isinstance(samples, dict):
            return self._check_names(samples)
        if not isinstance(samples, list) or not samples:
            raise JobError(f"expected a list of samples, found {samples!r:.60}; put them into one")
        if not isinstance(samples[0], dict):
            return self._name_single(samples)
        keys = self.columns or [spec.name for spec in self.specs]
        if self._content == "text" and not self.columns and TEXT_COLUMN in samples[0]:
            keys = [TEXT_COLUMN]
        columns = [_values_of(samples, key) for key in keys]
        if not self.columns and len(self.specs) > 1:
            return dict(zip(keys, columns, strict=True))
        return self._name_single(columns[0] if len(keys) == 1 else [*zip(*columns, strict=True)])

    def _read_lines(self, path: Path) -> Mapping[str, Any]:
        if self._content != "text":
            raise JobError("expected numbers, found a text file; save them as .csv or .npy")
        text = parse_text(path.read_bytes(), "texts", lambda text: text)
        return self._name_single([line for line in text.splitlines() if line.strip()])

    def _read_image(self, path: Path) -> Mapping[str, Any]:
        if self._content != "image":
            raise JobError(
                "expected what the model reads, found an image; say how images become that, as "
                "--use content=image --use transform=my_task:prepare, or in the job's task.use"
            )
        return self._name_single([path.read_bytes()])

    def _refuse_for_images(self, found: str) -> None:
        if self._content == "image":
            raise JobError(f"expected images, found {found}; give image files, or pixels in .npy")


def read_files(
    paths: Sequence[Path], model: ServedModel
) -> tuple[dict[str, NDArray[Any]], list[str]]:
    """The samples of all files in order, and the file of each if there are several."""
    reader = FileReader.for_model(model)
    paths = [file for path in paths for file in _expand_folder(path)]
    parts = [reader.read(path) for path in paths]
    try:
        joined = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    except ValueError as error:
        raise JobError(
            f"expected files with samples of one shape, found others ({error}); give them one by "
            "one"
        ) from None
    sizes = [len(next(iter(part.values()))) for part in parts]
    files = [str(path) for path, size in zip(paths, sizes, strict=True) for _ in range(size)]
    return joined, files if len(paths) > 1 else []


def _expand_folder(path: Path) -> list[Path]:
    """The images in a folder, by name; any other path as it is."""
    if not path.is_dir():
        return [path]
    images = sorted(file for file in path.iterdir() if file.suffix.lower() in IMAGES)
    if not images:
        raise JobError(f"expected images in the folder {path}, found none; name files")
    return images


def _values_of(samples: Sequence[Any], key: str) -> list[Any]:
    for number, sample in enumerate(samples, start=1):
        if not isinstance(sample, dict) or key not in sample:
            keys = ", ".join(map(str, sample)) if isinstance(sample, dict) else "no object"
            raise JobError(f"expected {key!r} in sample {number}, found {keys}; add it")
    return [sample[key] for sample in samples]


def _parse_json(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        raise JobError(f"expected JSON, found other text: {error}; correct it") from None


def _parse_lines(text: str) -> list[Any]:
    found = []
    for number, line in enumerate(text.replace("\r", "\n").split("\n"), start=1):
        if line.strip():
            try:
                found.append(json.loads(line))
            except ValueError as error:
                raise JobError(f"expected JSON in line {number}, found {error}") from None
    return found
