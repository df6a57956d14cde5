"""Gives indexed access to columnar datasets, such as those of `ray.data`.

Each agent reads the whole dataset once and no longer needs the source afterwards. Numeric columns
go into memory-mapped files, which may be larger than memory, and other columns into lists. This
module does not import Ray, because a caller with a Ray dataset has already done so.
"""

from __future__ import annotations

import abc
import hashlib
import sys
import tempfile
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Protocol, runtime_checkable

import numpy as np
import torch

from coterie.errors import JobError

RAY_MODULE = "ray"
BATCH_ROWS = 4096

ColumnValues = np.ndarray[Any, Any] | list[Any]


@runtime_checkable
class Columnar(Protocol):
    """A dataset that is read in batches of columns.

    >>> isinstance([1, 2], Columnar)
    False
    """

    def iter_batches(self, *, batch_size: int, batch_format: str) -> Iterable[Mapping[str, Any]]:
        """Yield batches of rows as mappings from column names to values."""


class BatchedDataset(abc.ABC):
    """A dataset that builds a batch faster than its samples can be collated."""

    @abc.abstractmethod
    def take(self, indices: Sequence[int]) -> Any:
        """Return the samples at `indices` as one batch."""


class ColumnDataset(BatchedDataset):
    """A map-style dataset. A sample is a value, a pair or a mapping for one, two or more columns.

    >>> rows = ColumnDataset.of([{"x": np.eye(2), "y": np.array([7, 1])}])
    >>> len(rows), rows[1]
    (2, [tensor([0., 1.], dtype=torch.float64), tensor(1)])
    """

    def __init__(self, columns: Mapping[str, ColumnValues], digest: str) -> None:
        self.columns = columns
        self.digest = digest

    @classmethod
    def of(cls, batches: Iterable[Mapping[str, Any]]) -> ColumnDataset:
        """Build a dataset from batches of columns, or raise JobError if their columns differ."""
        writers: dict[str, _ColumnWriter] = {}
        digest = hashlib.sha256()
        for number, batch in enumerate(batches):
            if number and batch.keys() != writers.keys():
                raise JobError(
                    f"One batch has the columns {', '.join(batch) or 'none'}, but earlier ones "
                    f"have {', '.join(writers)}. Give all rows the same columns."
                )
            for name, values in batch.items():
                column_B = _stack_lists(np.asarray(values))
                writers.setdefault(name, _ColumnWriter(name)).add(column_B)
                digest.update(_column_bytes(column_B))
        return cls({name: writer.column() for name, writer in writers.items()}, digest.hexdigest())

    @classmethod
    def read(cls, dataset: Columnar) -> ColumnDataset:
        """Read all rows of a dataset in the order of its source."""
        options = getattr(getattr(dataset, "context", None), "execution_options", None)
        if options is not None:
            options.preserve_order = True  # by default blocks arrive as they are ready
        return cls.of(dataset.iter_batches(batch_size=BATCH_ROWS, batch_format="numpy"))

    def __len__(self) -> int:
        return len(next(iter(self.columns.values()), ()))

    def __getitem__(self, index: int) -> Any:
        return self._as_sample({name: _value(c, index) for name, c in self.columns.items()})

    def take(self, indices: Sequence[int]) -> Any:
        """Return the rows at `indices` as one batch, as torch would collate them.

        >>> ColumnDataset.of([{"x": np.eye(2), "name": ["a", "b"]}]).take([1])
        [tensor([[0., 1.]], dtype=torch.float64), ['b']]
        """
        return self._as_sample({name: _values(c, indices) for name, c in self.columns.items()})

    def _as_sample(self, values: Mapping[str, Any]) -> Any:
        if len(values) == 1:
            return next(iter(values.values()))
        return list(values.values()) if len(values) == 2 else dict(values)


class _ColumnWriter:
    """Accumulates the batches of one column."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._spec: tuple[np.dtype[Any], tuple[int, ...]] | None = None
        self._file = tempfile.TemporaryFile()  # noqa: SIM115  # stays open for the memory map
        self._objects: list[Any] = []
        self._num_rows = 0

    def add(self, column_B: np.ndarray[Any, Any]) -> None:
        spec = column_B.dtype, column_B.shape[1:]
        if self._spec is None:
            self._spec = spec
        if spec[0].kind not in "biuf":
            self._objects += column_B.tolist()
            spec = self._spec  # the width of a text dtype varies between batches
        elif spec == self._spec:
            self._file.write(np.ascontiguousarray(column_B).data)
        if spec != self._spec:
            raise JobError(
                f"The column {self._name} changes from {self._spec[0]} of shape {self._spec[1]} to "
                f"{spec[0]} of shape {spec[1]}. Convert it to one type, or fill in its missing "
                "values."
            )
        self._num_rows += len(column_B)

    def column(self) -> ColumnValues:
        if self._spec is None or self._spec[0].kind not in "biuf":
            return self._objects
        self._file.flush()
        shape = (self._num_rows, *self._spec[1])
        if 0 in shape:
            return np.empty(shape, self._spec[0])
        return np.memmap(self._file, self._spec[0], mode="r", shape=shape)


def row_order_checksum(task: Any) -> int:
    """Return a checksum of the order of a task's training rows, or 0 if they have no digest.

    Agents compare it, because they refer to samples by index.

    >>> row_order_checksum(None)
    0
    """
    tasks = getattr(task, "tasks", None)
    datasets = map(_training_data, tasks.values() if isinstance(tasks, Mapping) else [task])
    digests = [dataset.digest for dataset in datasets if isinstance(dataset, ColumnDataset)]
    return zlib.crc32("".join([*digests, getattr(task, "examples_digest", "")]).encode())


def _training_data(task: Any) -> object:
    """Return the loaded training set. `task.train` may be the function that loads it."""
    samples = getattr(task, "train_samples", getattr(task, "train", None))
    return getattr(samples, "dataset", samples)


@contextmanager
def temporary_ray_client() -> Iterator[None]:
    """Disconnect from Ray after the block, unless the process was already connected.

    Otherwise, Ray would kill this process if its node lost the cluster.
    """
    was_client = _is_client()
    try:
        yield
    finally:
        if _is_client() and not was_client:
            sys.modules[RAY_MODULE].shutdown()


def _is_client() -> bool:
    ray = sys.modules.get(RAY_MODULE)
    return ray is not None and bool(ray.is_initialized())


def _stack_lists(column_B: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """Convert a column of equally long numeric arrays to a single array."""
    values = list(column_B) if column_B.dtype == object and column_B.ndim == 1 else []
    shapes = {(v.dtype, v.shape) if isinstance(v, np.ndarray) else None for v in values}
    return np.stack(values) if len(shapes) == 1 and None not in shapes else column_B


def _column_bytes(column_B: np.ndarray[Any, Any]) -> bytes | memoryview:
    if column_B.dtype.kind in "biuf":
        return np.ascontiguousarray(column_B).data
    return repr(column_B.tolist()).encode()


def _value(column: ColumnValues, index: int) -> Any:
    return column[index] if isinstance(column, list) else torch.as_tensor(np.array(column[index]))


def _values(column: ColumnValues, indices: Sequence[int]) -> Any:
    if isinstance(column, list):
        return [column[index] for index in indices]
    return torch.from_numpy(np.array(column[np.asarray(indices)]))
