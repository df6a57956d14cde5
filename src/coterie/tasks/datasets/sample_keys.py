"""Identifies samples by their content, so that duplicates can be found.

A key depends on its own sample alone, which record-level privacy requires.

Shape suffixes: S is the number of samples.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import Subset, TensorDataset

from coterie.data.features.duplicates import count_shuffled_repeats
from coterie.data.samples.datasets import ImageFiles
from coterie.data.samples.split import MIN_DISTINCT_ROWS, are_observations, find_groups
from coterie.tasks.datasets.passes import Transformed, seeded_rng
from coterie.tasks.datasets.samples import MapStyle
from coterie.tasks.sharing.datasets import RemoteSamples, RemoteTensors

NUM_READ_TWICE = 32
NUM_RECEIVED = 256  # samples in one request


class Key(NamedTuple):
    """The digests of a sample's inputs and of its label, which is empty if it has none."""

    inputs: bytes
    label: bytes = b""


class _Opaque(Exception):
    """A sample holds an object whose content is unknown."""


def sample_keys(dataset: MapStyle, has_labels: bool = True) -> list[Key] | None:
    """Return the key of each sample, or None if the dataset's samples cannot be compared.

    With `has_labels`, a sample of two items consists of the inputs and the label.

    >>> first, second = sample_keys([("text", 0), ("text", 1)])
    >>> first.inputs == second.inputs, first.label == second.label
    (True, False)
    """
    with suppress(_Opaque):
        return _keys(dataset, range(len(dataset)), has_labels)
    return None


def group_duplicates(dataset: Any, keys: Sequence[Key], may_be_table: bool) -> NDArray[Any]:
    """Return the first sample with each sample's inputs, unless they are separate observations."""
    first_S = find_groups(key.inputs for key in keys)
    num_groups = len(np.unique(first_S))

    def count_chance_repeats() -> int:
        inputs = dataset.tensors[0] if type(dataset) is TensorDataset else None
        if isinstance(dataset, RemoteTensors) and dataset.description["is_tuple"]:
            inputs = dataset.take(range(len(keys)))[0]
        if inputs is None or inputs.ndim > 2:
            return len(keys) * (num_groups < MIN_DISTINCT_ROWS)
        columns = inputs.detach().cpu().reshape(len(keys), -1).T
        return count_shuffled_repeats(each.double().numpy().view(np.uint64) for each in columns)

    labels_S = find_groups(key.label for key in keys)
    are_separate = may_be_table and are_observations(first_S, labels_S, count_chance_repeats)
    return np.arange(len(keys)) if are_separate or num_groups == 1 else first_S


def _keys(dataset: Any, indices: Sequence[int], has_labels: bool) -> list[Key]:
    if type(dataset) is Subset:
        return _keys(dataset.dataset, [dataset.indices[n] for n in indices], has_labels)
    if type(dataset) is Transformed:
        return _keys(dataset.dataset, indices, has_labels)
    if type(dataset) is ImageFiles:
        # A file that cannot be read is reported when the samples are checked.
        with suppress(OSError):
            return [Key(_digest(dataset.paths[n].read_bytes())) for n in indices]
    if type(dataset) is TensorDataset:
        tables = [as_bytes(each).reshape(len(dataset), -1) for each in dataset.tensors]
        return [_key([rows[n].tobytes() for rows in tables], has_labels) for n in indices]
    if isinstance(dataset, RemoteSamples):
        if dataset.store.varies:
            raise _Opaque
        batches = (indices[n : n + NUM_RECEIVED] for n in range(0, len(indices), NUM_RECEIVED))
        return [_key(each, has_labels) for batch in batches for each in dataset.__getitems__(batch)]

    def read(index: int) -> Key:
        with seeded_rng(0):  # Duplicates get the same augmentation, also after a restart.
            return _key(dataset[index], has_labels)

    keys = [*map(read, indices)]
    if keys[:NUM_READ_TWICE] != [*map(read, indices[:NUM_READ_TWICE])]:  # It has its own generator.
        raise _Opaque
    return keys


def _key(sample: Any, has_labels: bool) -> Key:
    if has_labels and isinstance(sample, tuple | list) and len(sample) == 2:
        return Key(*map(_digest, sample))
    return Key(_digest(sample))


def _digest(value: Any) -> bytes:
    if isinstance(value, bytes):
        content = value
    elif isinstance(value, str | int | float | None):
        content = ascii(value).encode()
    elif isinstance(value, Tensor):
        content = repr(tuple(value.shape)).encode() + as_bytes(value).tobytes()
    elif isinstance(value, Mapping):
        content = b"".join(sorted(map(_digest, value.items())))
    elif isinstance(value, Sequence):
        content = b"".join(map(_digest, value))
    elif (array := np.asarray(value)).dtype != object:  # Images convert too.
        content = repr(array.shape).encode() + array.tobytes()
    else:
        raise _Opaque
    return hashlib.sha256(content).digest()


def as_bytes(tensor: Tensor) -> NDArray[np.uint8]:
    """Return the bytes of a tensor's values, in one row."""
    flat = tensor.detach().cpu().to_dense().flatten()
    if flat.stride() != (1,):
        flat = flat.clone(memory_format=torch.contiguous_format)
    return flat.view(torch.uint8).numpy()
