"""Datasets whose samples come from another machine. Each collates like the one it replaces."""

from __future__ import annotations

import operator
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from coterie.errors import JobError
from coterie.tasks.datasets.columns import BatchedDataset, ColumnDataset
from coterie.tasks.datasets.passes import Streamed, Transformed
from coterie.tasks.inputs.starvation import SLOW_LINK
from coterie.tasks.multi_task.tables import Table
from coterie.tasks.sharing.cache import SampleCache
from coterie.tasks.sharing.codec import decode, to_tensor
from coterie.tasks.sharing.link import RemoteStore

RECEIVED = "This agent receives the dataset from another machine"


class RemoteSamples(Dataset[Any]):
    """A read-only, map-style dataset."""

    cache: SampleCache
    store: RemoteStore
    description: Mapping[str, Any]
    workers_refusal = SLOW_LINK
    compared_values: Mapping[str, object] = {}  # The samples are those of the first machine.

    def __init__(
        self, cache: SampleCache, address: dict[str, Any], description: Mapping[str, Any]
    ) -> None:
        num, size, varies = (description[n] for n in ("num_samples", "sample_bytes", "varies"))
        store = RemoteStore(address, num, size, varies, not isinstance(self, _EpochNumbered))
        cache.storage.add_store(store, description["digest"])
        attributes = {name: decode(data) for name, data in description["attributes"].items()}
        vars(self).update(attributes, cache=cache, store=store, description=description)

    @property
    def reads_in_threads(self) -> bool:
        """Whether workers may read ahead. Random samples use this machine's generators."""
        return not self.store.varies

    def __len__(self) -> int:
        return self.store.num_samples

    def __getitem__(self, index: int) -> Any:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        return [decode(sample) for sample in self._read(indices)]

    def source_indices(self, indices: Sequence[int]) -> list[int]:
        """Return the indices under which the source has these samples."""
        numbers = [*map(operator.index, indices)]
        num = len(self)
        if min(numbers) < -num or max(numbers) >= num:
            raise IndexError(f"An index is out of range for a dataset of {num} samples.")
        return [number % num for number in numbers]

    def _read(self, indices: Sequence[int]) -> list[bytes]:
        return self.cache.read(self.store, self.source_indices(indices)) if len(indices) else []

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(f"{RECEIVED}, so it lacks `{name}`. Use it in the dataset's factory.")

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise JobError(f"{RECEIVED}, so it cannot set `{name}`. Set it in the dataset's factory.")

    def __copy__(self, memo: object = None) -> RemoteSamples:
        return self

    __deepcopy__ = __copy__

    def __reduce__(self) -> NoReturn:
        raise JobError(f"{RECEIVED}, so it cannot pass it to a new process. Set num_workers=0.")


class RemoteTensors(RemoteSamples, BatchedDataset):
    """Replaces a tensor or a `TensorDataset`."""

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        batch = self.take(indices)
        return list(batch if isinstance(batch, Tensor) else zip(*batch, strict=True))

    def take(self, indices: Sequence[int]) -> Any:
        data = np.frombuffer(b"".join(self._read(indices)), np.uint8)
        rest = data.reshape(len(indices), self.store.sample_bytes)
        tensors = []
        for dtype, shape, num_bytes in self.description["fields"]:
            values = bytearray(rest[:, :num_bytes].tobytes())
            rest = rest[:, num_bytes:]
            # Kernels may round differently on memory that torch has not aligned.
            tensors.append(to_tensor(values, dtype, [len(indices), *shape]).clone())
        return tensors if self.description["is_tuple"] else tensors[0]


class RemoteColumns(RemoteSamples, ColumnDataset):
    """Replaces a `ColumnDataset`."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        vars(self)["digest"] = self.description["order_digest"]

    def take(self, indices: Sequence[int]) -> Any:
        names = self.description["names"]
        rows = self.__getitems__(indices)
        if len(names) != 2:
            rows = [[row] if len(names) == 1 else row.values() for row in rows]
        columns = zip(names, zip(*rows, strict=True), strict=True)
        return self._as_sample(
            {name: torch.stack(c) if isinstance(c[0], Tensor) else list(c) for name, c in columns}
        )


class _EpochNumbered(RemoteSamples):
    _data_epoch: Tensor

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        epoch: Any = torch.zeros((), dtype=torch.int64)
        vars(self)["_data_epoch"] = epoch.share_memory_()

    def source_indices(self, indices: Sequence[int]) -> list[int]:
        first = int(self._data_epoch) * len(self)
        return [first + operator.index(index) for index in indices]


class RemoteTransformed(_EpochNumbered, Transformed):
    """Replaces a `Transformed`. The source applies the augmentation."""


class RemoteStream(_EpochNumbered, Streamed):
    """Replaces a stream."""


KINDS: dict[str, type[RemoteSamples]] = {
    "samples": RemoteSamples,
    "tensors": RemoteTensors,
    "columns": RemoteColumns,
    "transformed": RemoteTransformed,
    "stream": RemoteStream,
}


def remote_dataset(cache: SampleCache, address: dict[str, Any], description: dict[str, Any]) -> Any:
    """Return the replacement for a dataset that the source has described."""
    samples = KINDS[description["kind"]](cache, address, description)
    return samples if description["answers"] is None else Table(samples, description["answers"])
