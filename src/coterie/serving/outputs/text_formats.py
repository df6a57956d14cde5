"""Writes predictions as CSV or JSON, one row at a time."""

from __future__ import annotations

import codecs
import csv
import errno
import io
import json
import math
import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import IO, Any

import numpy as np

from coterie.errors import JobError, quoted
from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.spreadsheet_text import escape_formula
from coterie.serving.outputs.class_predictions import (
    PREDICTION,
    PROBABILITIES,
    PROBABILITY,
    Prediction,
)


def as_csv(
    predictions: Iterable[Prediction], examples: Iterable[Prediction] | None = None
) -> Iterator[str]:
    """Yield the lines of a CSV table, with a column for each value other than class logits.

    If `examples` have all columns among them, the predictions need not be held in memory.

    >>> [*as_csv([{"prediction": "cat", "probability": 0.75, "output": [1.0, -1.0]}])]
    ['prediction,probability', 'cat,0.75']
    >>> [*as_csv([{"output": [1.0, -1.0]}])]
    ['output_0,output_1', '1.0,-1.0']
    """
    if examples is None:
        predictions = examples = [*predictions]
    names = dict.fromkeys(name for each in examples for name, _ in csv_cells(each))
    if names:
        yield _csv_line(names)
    yield from (_csv_line(map(dict(csv_cells(each)).get, names)) for each in predictions)


def csv_cells(prediction: Prediction) -> Iterator[tuple[str, Any]]:
    """Yield the column names and values of a row, without the logits of a predicted class."""
    for name, value in prediction.items():
        if name.endswith(PROBABILITIES) and isinstance(value, dict):
            prefix = name.removesuffix(PROBABILITIES) + PROBABILITY
            for label, number in value.items():
                yield f"{prefix}_{label}", None if math.isnan(number) else f"{number:.6g}"
        elif not isinstance(value, list):
            is_probability = name.endswith(PROBABILITY) and isinstance(value, float)
            yield name, f"{value:.6g}" if is_probability else value
        elif not {PREDICTION, f"{name}_{PREDICTION}"} & prediction.keys():
            flat = np.asarray(value).ravel().tolist()
            names = [f"{name}_{place}" for place in range(len(flat))] if len(flat) != 1 else [name]
            yield from zip(names, flat, strict=True)


def _csv_line(cells: Iterable[Any]) -> str:
    line = io.StringIO()
    csv.writer(line).writerow(escape_formula(c) if isinstance(c, str) else c for c in cells)
    return line.getvalue().removesuffix("\r\n")


def as_json_values(value: Any) -> Any:
    """Replace NaN and infinity, which JSON does not have, with None.

    >>> as_json_values([{"output": [1.0, float("nan")]}])
    [{'output': [1.0, None]}]
    """
    if isinstance(value, dict):
        return {name: as_json_values(item) for name, item in value.items()}
    if isinstance(value, list):
        return [as_json_values(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def write_predictions(
    predictions: Iterable[Prediction],
    path: Path,
    csv_lines: Callable[[], Iterable[str]] | None = None,
) -> None:
    """Write predictions, which can be iterated twice, to a .csv, .json or .jsonl file."""
    csv_lines = csv_lines or partial(as_csv, predictions)
    with replacing(path) as file:
        if path.suffix.lower() == ".csv":
            if file.seekable():
                for line in csv_lines():
                    if not line.isascii():
                        break
                    file.write(f"{line}\n".encode())
                else:
                    return
                file.seek(0)
                file.write(codecs.BOM_UTF8)  # Without it, Excel assumes the system's code page.
            texts: Iterable[str] = (f"{line}\n" for line in csv_lines())
        elif path.suffix.lower() == ".jsonl":
            texts = (f"{_as_json(each)}\n" for each in predictions)
        else:
            items = (", " * bool(n) + _as_json(each) for n, each in enumerate(predictions))
            texts = chain("[", items, "]\n")
        file.writelines(text.encode(errors="backslashreplace") for text in texts)


def _as_json(prediction: Prediction) -> str:
    try:
        return json.dumps(prediction, ensure_ascii=False, allow_nan=False)
    except ValueError:
        return json.dumps(as_json_values(prediction), ensure_ascii=False)


@contextmanager
def writing(path: Path | str) -> Iterator[None]:
    """Report an `OSError` while writing a file as a `JobError`."""
    try:
        yield
    except OSError as error:
        is_full = error.errno == errno.ENOSPC
        remedy = "Free some space." if is_full else "Choose another path with --out."
        raise JobError(f"Cannot write {path} ({quoted(error)}). {remedy}") from error


@contextmanager
def replacing(path: Path) -> Iterator[IO[bytes]]:
    """Yield a file that takes the place of another once it is complete."""
    with writing(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.exists() and not path.is_file():  # A pipe or a device must stay what it is.
            with path.open("wb") as file:
                yield file
            return
        with atomic_write(Path(os.path.realpath(path)), True) as new, new.open("wb") as file:
            with suppress(OSError):
                shutil.copymode(path, new)
            yield file
