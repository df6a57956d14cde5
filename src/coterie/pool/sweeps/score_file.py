"""Reads the metrics in the JSON file that a trial has written."""

from __future__ import annotations

import glob
import json
import math
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from coterie.errors import JobError


def read_score_file(folder: Path, name: str, metric: str) -> dict[str, float]:
    """Return the numbers of the file with this name or pattern, or raise JobError."""
    is_file = (folder / name).is_file()
    found = [name] if is_file else glob.glob(name, root_dir=folder, recursive=True)
    if len(found) != 1:
        files = f"{len(found)} files that match" if found else "no file"
        raise JobError(f"It wrote {files} {name}. Name one file in {folder} with --score-file.")
    try:
        pairs = [*_numbers(json.loads((folder / found[0]).read_bytes(), object_pairs_hook=tuple))]
    except (OSError, ValueError, RecursionError) as error:
        raise JobError(f"Cannot read {name}: {error}. Write one JSON value, in UTF-8.") from None
    if sum(key == metric for key, _ in pairs) > 1:
        raise JobError(f"{name} has several values of `{metric}`. Give each its own key.")
    return dict(pairs)


def _numbers(value: Any, *keys: str) -> Iterator[tuple[str, float]]:
    """Yield each number with its dotted key. The last item of a list has the index -1."""
    if isinstance(value, list):
        value = tuple(zip([*range(len(value) - 1), -1], value, strict=False))
    if isinstance(value, tuple):
        for key, each in value:
            yield from _numbers(each, *keys, str(key))
    elif keys and not isinstance(value, bool):
        with suppress(ValueError, OverflowError):  # `default=str` writes NumPy's numbers as text.
            number = math.nan if value is None else float(value)
            yield ".".join(keys), number if math.isfinite(number) else math.nan
