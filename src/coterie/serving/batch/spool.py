"""Holds the parsed rows of a job in a temporary file, so that its inputs are read only once."""

from __future__ import annotations

from bisect import bisect_right
from functools import lru_cache
from typing import IO, Any

import numpy as np

from coterie.serving.batch.messages import count_rows, pack, unpack
from coterie.serving.models.model import Arrays
from coterie.serving.outputs.text_formats import writing

ID, FILE, PLACE = LABELS = "\0id", "\0file", "\0place"  # These columns stay on this machine.


class Spool:
    """Rows by their positions. A row that could not be read has an error and no inputs."""

    def __init__(self, file: IO[bytes]) -> None:
        self.errors: dict[int, str] = {}
        self.input_names: list[str] = []
        self._file = file
        self._starts = [0]
        self._offsets = [0]  # Each block has its labels and then its inputs, to be read separately.
        self._block = lru_cache(maxsize=4)(self._read)

    def __len__(self) -> int:
        return self._starts[-1]

    @property
    def row_bytes(self) -> int:
        return self._offsets[-1] // len(self)

    def append(self, rows: Arrays, error: str = "") -> None:
        """Add rows with their labels, or the labels of one row with its error."""
        if error:
            self.errors[len(self)] = error
        else:
            self.input_names = [name for name in rows if name not in LABELS]
        with writing("a temporary copy of the inputs"):
            self._file.seek(self._offsets[-1])
            for is_label in (True, False):
                own = {name: each for name, each in rows.items() if (name in LABELS) == is_label}
                num_bytes = self._file.write(pack(own, keeps_paths=True))
                self._offsets.append(self._offsets[-1] + num_bytes)
            self._file.flush()
        self._starts.append(len(self) + count_rows(rows))

    def truncate(self, num_rows: int) -> None:
        """Return to an earlier length."""
        end = bisect_right(self._starts, num_rows)
        del self._starts[end:], self._offsets[2 * end - 1 :]
        self.errors = {row: text for row, text in self.errors.items() if row < num_rows}
        self._block.cache_clear()

    def inputs(self, start: int, stop: int) -> Arrays:
        return self._select(start, stop, self.input_names, 1)

    def labels(self, start: int, stop: int) -> Arrays:
        return self._select(start, stop, [*LABELS], 0)

    def place(self, row: int) -> str:
        """Name a row's file and its place in that file."""
        return str(self.labels(row, row + 1)[PLACE][0])

    def _select(self, start: int, stop: int, names: list[str], half: int) -> Arrays:
        parts = []
        for number in range(
            bisect_right(self._starts, start) - 1, bisect_right(self._starts, stop - 1)
        ):
            block, first = self._block(2 * number + half), self._starts[number]
            rows = slice(max(0, start - first), stop - first)
            parts.append({name: block[name][rows] for name in names if name in block})
        return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}

    def _read(self, number: int) -> Any:
        start, end = self._offsets[number : number + 2]
        self._file.seek(start)
        return unpack(self._file.read(end - start), keeps_paths=True)
