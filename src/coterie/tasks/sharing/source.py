"""Describes loaded datasets, and responds to requests for their samples."""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Subset, TensorDataset

from coterie.errors import JobError, quoted
from coterie.tasks.datasets.columns import Columnar, ColumnDataset
from coterie.tasks.datasets.data_signature import describe_dataset
from coterie.tasks.datasets.passes import (
    Streamed,
    Transformed,
    as_map_style,
    get_rng_states,
    seeded_rng,
    set_rng_states,
)
from coterie.tasks.datasets.samples import read_samples
from coterie.tasks.inputs.processes.state_watch import generator_state
from coterie.tasks.inputs.workers import reads_in_threads
from coterie.tasks.multi_task.tables import Table
from coterie.tasks.sharing.codec import decode, digest_of, encode, raw_bytes
from coterie.tasks.sharing.loading import SCRIPT_KEY, LoadedData, Read
from coterie.tasks.sharing.own_generators import find_generators, seeded_states
from coterie.tasks.sharing.packing import pack

NUM_PROBED = 64  # samples that are compared exactly, beside the contents of the whole dataset
CHECK_EVERY = 16  # One in this many samples is read twice.
STREAM_WINDOW_BYTES = 256 << 20
ATTRIBUTES = ("classes", "class_to_idx", "targets", "labels")  # Others may hold secrets.


class SampleReader:
    """Encodes the samples of a dataset, and notices if they vary from one read to the next."""

    kind = "samples"

    def __init__(self, dataset: Any) -> None:
        self.dataset = dataset
        self.varies = False
        self.is_thread_safe = reads_in_threads(dataset)
        self._num_read = 0
        self._generators: list[Any] = []

    def describe(self) -> dict[str, Any]:
        """Describe the dataset. The digest is empty if even seeded reads differ."""
        num = len(self.dataset)
        probed = self._probed_indices(min(num, NUM_PROBED))
        with seeded_rng(0):
            samples = self.read(probed)
        with seeded_rng(0):
            is_repeatable = samples == self.read(probed)
            self.varies |= not is_repeatable
            if not self.is_thread_safe:  # A dataset may create its generator in its first read.
                self._generators = find_generators(self.dataset)
                read = partial(self.read, probed[:1])
                self.varies |= seeded_states(read) != seeded_states(read)
            self.read_fixed(probed[:CHECK_EVERY])
            signature = describe_dataset(self.dataset)
        digest = hashlib.sha256(b"".join(samples))
        for part in _values_in_memory(self.dataset):
            digest.update(part)
        return {
            "kind": "transformed" if isinstance(self.dataset, Transformed) else self.kind,
            "num_samples": num,
            "sample_bytes": max(1, sum(map(len, samples)) // len(samples)),
            "digest": f"{num}:{digest.hexdigest()}" if is_repeatable else "",
            "varies": self.varies,
            "attributes": dict(self._attributes()),
            "signature": signature,
        }

    def _probed_indices(self, num: int) -> list[int]:
        return [(len(self.dataset) - 1) * at // max(1, num - 1) for at in range(num)]

    def _attributes(self) -> Iterator[tuple[str, bytes]]:
        for name in ATTRIBUTES:
            with suppress(AttributeError, JobError):
                yield name, encode(getattr(self.dataset, name))

    def read(self, indices: Sequence[int]) -> list[bytes]:
        """Read one batch as a DataLoader would."""
        samples: object = read_samples(self.dataset, indices)
        if not isinstance(samples, list) or len(samples) != len(indices):
            raise JobError(
                "The dataset's `__getitems__` does not return a list of samples. Change it, or "
                "copy the data to every machine."
            )
        return [encode(sample) for sample in samples]

    def read_fixed(self, indices: Sequence[int]) -> list[bytes] | None:
        """Read samples for a cache, or return None if a cache would freeze their augmentation."""
        if self.varies:
            return None
        if self.is_thread_safe:  # It draws no random numbers, but another thread may.
            return self.read(indices)
        before = encode(get_rng_states())
        own_before = self._own_states()
        samples = self.read(indices)
        if (own_after := self._own_states()) != own_before:
            # A generator that is seeded for each sample ends in the same state again.
            self.varies = self.read(indices) != samples or self._own_states() != own_after
        checked = range(-self._num_read % CHECK_EVERY, len(indices), CHECK_EVERY)
        self._num_read += len(indices)
        self.varies |= before != encode(get_rng_states()) or any(
            self.read([indices[at]]) != [samples[at]] for at in checked
        )
        return None if self.varies else samples

    def _own_states(self) -> list[object]:
        return [*map(generator_state, self._generators)]

    def pack(self, sample: bytes) -> bytes | None:
        """Return the compact form of a sample, or None if it has none."""
        return pack(sample)


class TensorReader(SampleReader):
    """Encodes the rows of tensors without a header, so that a batch is decoded in one step."""

    kind = "tensors"

    def describe(self) -> dict[str, Any]:
        rows = [tensor[0] for tensor in _tensors_of(self.dataset)]
        fields = [[str(row.dtype), list(row.shape), row.nbytes] for row in rows]
        is_tuple = isinstance(self.dataset, TensorDataset)
        return super().describe() | {"fields": fields, "is_tuple": is_tuple}

    def read(self, indices: Sequence[int]) -> list[bytes]:
        parts = (raw_bytes(each[torch.as_tensor(indices)]) for each in _tensors_of(self.dataset))
        return [row.tobytes() for row in np.hstack([p.reshape(len(indices), -1) for p in parts])]

    read_fixed = read

    def pack(self, sample: bytes) -> None:
        return None


class ColumnReader(SampleReader):
    """Encodes the rows of a `ColumnDataset`."""

    kind = "columns"

    def describe(self) -> dict[str, Any]:
        own = {"order_digest": self.dataset.digest, "names": list(self.dataset.columns)}
        return super().describe() | own


class StreamReader(SampleReader):
    """Keeps a stream's recent samples, because agents request them slightly out of order."""

    kind = "stream"

    def __init__(self, dataset: Streamed) -> None:
        super().__init__(dataset)
        self._window: OrderedDict[int, bytes] = OrderedDict()
        self._window_bytes = self._next_index = 0

    def _probed_indices(self, num: int) -> list[int]:
        return list(range(num))

    def read(self, indices: Sequence[int]) -> list[bytes]:
        return [self._window.get(index) or self._advance(index) for index in indices]

    read_fixed = read

    def _advance(self, index: int) -> bytes:
        is_ahead = 0 <= index - self._next_index < len(self.dataset)
        for at in range(self._next_index if is_ahead else index, index + 1):
            while self._window_bytes > STREAM_WINDOW_BYTES:
                self._window_bytes -= len(self._window.popitem(last=False)[1])
            self._window_bytes -= len(self._window.pop(at, b""))
            self._window[at] = encode(self.dataset[at])
            self._window_bytes += len(self._window[at])
        self._next_index = index + 1
        return self._window[index]


def _tensors_of(dataset: Any) -> Sequence[Tensor]:
    """Return the tensors of a plain dataset. A subclass may augment its samples."""
    tensors = dataset.tensors if type(dataset) is TensorDataset else [dataset]
    return tensors if all(type(t) is Tensor and t.layout == torch.strided for t in tensors) else ()


def _values_in_memory(dataset: Any) -> Iterator[bytes | memoryview]:
    """Yield the tensors and indices of a dataset, which cost little to compare exactly."""
    yield from (raw_bytes(tensor).data for tensor in _tensors_of(dataset))
    if isinstance(dataset, ColumnDataset):
        yield dataset.digest.encode()
    elif isinstance(dataset, Subset | Transformed):
        yield encode(np.asarray(getattr(dataset, "indices", ())))
        yield from _values_in_memory(dataset.dataset)


def _reader_of(key: str, dataset: Any) -> SampleReader:
    dataset = as_map_style(key, dataset.inputs if isinstance(dataset, Table) else dataset)
    has_state = hasattr(dataset, "set_epoch") and not isinstance(dataset, Transformed)
    if has_state and key.startswith(SCRIPT_KEY):
        raise JobError(
            "A script can share neither a stream nor a dataset with `set_epoch`. Use a plain "
            "map-style dataset, or copy the data to every machine."
        )
    if isinstance(dataset, Streamed):
        return StreamReader(dataset)
    if isinstance(dataset, ColumnDataset):
        return ColumnReader(dataset)
    return TensorReader(dataset) if _tensors_of(dataset) else SampleReader(dataset)


class SampleSource:
    """The data that this process has loaded, by key."""

    def __init__(self) -> None:
        self.descriptions: dict[str, dict[str, Any]] = {}
        self.failure = "The job does not load it there."  # the response for all other keys
        self._readers: dict[str, list[SampleReader]] = {}
        self._loaded: dict[str, LoadedData] = {}

    def load(self, key: str, read: Read) -> LoadedData:
        """Read data and describe it. This method is a `Loader`."""
        before = encode(get_rng_states())
        try:
            data = read()
        except JobError as error:
            self.descriptions[key] = {"error": str(error), "is_invalid": True}
            raise
        # Ray may be disconnected by the time that samples are requested.
        datasets = [as_map_style(key, d) if isinstance(d, Columnar) else d for d in data.datasets]
        data, states = replace(data, datasets=datasets), get_rng_states()
        try:
            drawn = {"rng_states": None if encode(states) == before else states}
            self.descriptions[key] = self._describe(key, data) | drawn
        except Exception as error:  # Agents that have the data can still train.
            self.descriptions[key] = {"error": quoted(error)}
        set_rng_states(states)
        self._loaded[key] = data
        return data

    def _describe(self, key: str, data: LoadedData) -> dict[str, Any]:
        self._readers[key] = [_reader_of(key, dataset) for dataset in data.datasets]
        parts = [reader.describe() for reader in self._readers[key]]
        for part, dataset in zip(parts, data.datasets, strict=True):
            part["answers"] = dataset.answers if isinstance(dataset, Table) else None
        content = [
            [p[n] for n in ("num_samples", "digest", "attributes", "answers")] for p in parts
        ]
        digest = hashlib.sha256(encode([content, data.summary])).hexdigest()
        return {"datasets": parts, "summary": data.summary, "notes": data.notes, "digest": digest}

    def allows_threads(self, request: Mapping[str, Any]) -> bool:
        """Return whether any thread may respond to a decoded request, beside other threads."""
        readers = (
            self._readers.get(request["key"], []) if request["key"] in self.descriptions else []
        )
        is_safe = any(n == request.get("part") and r.is_thread_safe for n, r in enumerate(readers))
        return is_safe and request.get("rng_states") is None

    def respond(self, body: bytes) -> bytes:
        """Respond to a request for a description, for contents or for samples."""
        request = decode(body)
        description = self.descriptions.get(request["key"], {"error": self.failure})
        if request.get("wants_contents"):
            return encode(self._contents(request["key"]))
        if "indices" not in request or "error" in description:
            return encode(description)
        if request["digest"] != description["digest"]:
            return encode({"error": "It has changed during the run. Restore it, and resume."})
        try:
            return encode(self._read(request))
        except Exception as error:  # raised by the user's dataset
            return encode({"error": quoted(error)})

    def _contents(self, key: str) -> dict[str, Any]:
        """Summarise data only on request, because that reads all its files once."""
        if key not in self._loaded:
            return {}
        return {
            "contents": {n: each.model_dump() for n, each in self._loaded[key].contents.items()}
        }

    def _read(self, request: dict[str, Any]) -> dict[str, Any]:
        reader = self._readers[request["key"]][request["part"]]
        states = request["rng_states"]
        indices = request["indices"].tolist()
        if states is None:
            samples = reader.read_fixed(indices)
        else:  # The augmentation draws the numbers that it would have drawn on the agent.
            set_rng_states(states)
            samples, states = reader.read(indices), get_rng_states()
        if samples is None:
            return {"varies": True}
        known = request.get("known", {})  # the digests of what the agent has kept
        samples = [
            b"" if index in known and known[index] == digest_of(sample) else sample
            for index, sample in zip(indices, samples, strict=True)
        ]
        packed = [reader.pack(sample) for sample in samples]
        sent = [compact or sample for compact, sample in zip(packed, samples, strict=True)]
        return {
            "samples": b"".join(sent),
            "sizes": np.array([*map(len, sent)], np.int64),
            "is_packed": np.array([compact is not None for compact in packed]),
            "rng_states": states,
        }
