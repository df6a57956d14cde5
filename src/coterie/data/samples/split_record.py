"""Remembers which samples a model has been trained on, and which ones were held out.

The record holds only hashes. It passes from a run to its resumed sessions and to the runs that
start from it. Every process of a run that reads the data finds it through an environment variable.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError
from safetensors.numpy import load, save

from coterie.errors import JobError
from coterie.machine.files.atomic_file import atomic_write

SPLIT_FILE = "split.hashes"
VARIABLE = "COTERIE_SPLIT_FILE"
Hashes = NDArray[np.uint64]


def _no_hashes() -> Hashes:
    return np.zeros(0, np.uint64)


@dataclass(frozen=True)
class SplitRecord:
    """The sorted hashes of the samples and groups on each side. None is on both."""

    trained: Hashes = field(default_factory=_no_hashes)
    held: Hashes = field(default_factory=_no_hashes)
    fraction: float = 0.0  # which the latest split has held out

    def updated(self, newer: SplitRecord) -> SplitRecord:
        """Add the hashes of a newer split, in any order. What was trained on stays trained on."""
        trained = _sorted_set(self.trained, newer.trained)
        held = _sorted_set(self.held, newer.held)
        return SplitRecord(trained, held[~contains(trained, held)], newer.fraction)

    def write(self, path: Path) -> None:
        """Replace a file with this record."""
        arrays: dict[str, NDArray[Any]] = {"trained": self.trained, "held": self.held}
        with atomic_write(path) as partial:
            partial.write_bytes(save({**arrays, "fraction": np.array([self.fraction])}))

    @classmethod
    def read(cls, path: Path) -> SplitRecord | None:
        """Return the record in a file, or None if there is no such file."""
        try:
            arrays = load(path.read_bytes())
            return cls(arrays["trained"], arrays["held"], float(arrays["fraction"][0]))
        except FileNotFoundError:
            return None
        except OSError, SafetensorError, LookupError:
            raise JobError(
                f"{path} cannot be read, so the samples that were trained on are unknown. Restore "
                "the file, or delete it if the data has never changed."
            ) from None


def contains(sorted_hashes: Hashes, hashes: Hashes) -> NDArray[np.bool_]:
    """Return whether each of `hashes` is among the sorted ones."""
    is_found = np.zeros(len(hashes), bool)
    if len(sorted_hashes):
        order = hashes.argsort()  # A search in order stays in the CPU's cache.
        places = sorted_hashes.searchsorted(hashes[order])
        is_found[order] = sorted_hashes.take(places, mode="clip") == hashes[order]
    return is_found


def _sorted_set(*parts: Hashes) -> Hashes:
    hashes = np.sort(np.concatenate(parts))
    is_first = np.ones(len(hashes), bool)
    is_first[1:] = hashes[1:] != hashes[:-1]
    return hashes[is_first]


def current_record() -> SplitRecord:
    """Return the record of the run that this process belongs to. It is empty outside a run."""
    name = os.environ.get(VARIABLE)
    return (SplitRecord.read(Path(name)) if name else None) or SplitRecord()


def add_to_record(split: SplitRecord) -> None:
    """Add a split to the record of this process's run, if it belongs to one."""
    if name := os.environ.get(VARIABLE):
        before = current_record()
        after = before.updated(split)
        sizes = [(len(each.trained), len(each.held), each.fraction) for each in (before, after)]
        if sizes[0] != sizes[1]:
            with suppress(OSError):  # A full disk does not stop a run.
                after.write(Path(name))


@contextmanager
def recording_in(path: Path | None) -> Iterator[None]:
    """Let the splits of this process and its children follow and extend the record in a file."""
    before = os.environ.pop(VARIABLE, None)
    if path is not None:
        os.environ[VARIABLE] = str(path.absolute())
    try:
        yield
    finally:
        os.environ.pop(VARIABLE, None)
        if before is not None:
            os.environ[VARIABLE] = before


@contextmanager
def following(record: SplitRecord | None) -> Iterator[None]:
    """Let the splits within the block follow a copy of a record, so that no run changes."""
    with TemporaryDirectory() as folder, recording_in(path := Path(folder, SPLIT_FILE)):
        if record is not None:
            record.write(path)
        yield
