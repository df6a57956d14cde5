"""Summarises a script's training data in a few numbers, by which agents compare it."""

from __future__ import annotations

import math
import os
import zlib
from collections.abc import Iterator, Mapping
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset

from coterie.cluster.transport.control.data_fingerprint import (
    MAX_FIELDS,
    NUM_PROBED_SAMPLES,
    DataFingerprint,
)
from coterie.tasks.datasets.passes import Streamed, seeded_rng
from coterie.tasks.datasets.samples import MapStyle


def take_fingerprint(samples: MapStyle) -> DataFingerprint:
    """Summarise which samples a dataset selects, and the fields of some of them.

    Samples are read twice with the same global random state. A field that differs between the two
    readings is augmented by a generator of its own, and is left out.

    >>> take_fingerprint([(1.0, "cat")]) == take_fingerprint([(1.0, "dog")])
    False
    """
    num = min(NUM_PROBED_SAMPLES, len(samples))
    stride = 1 if isinstance(samples, Streamed) else len(samples) // max(1, num)
    indices = [at * stride for at in range(num)]
    first, second = ([_read(samples, index) for index in indices] for _ in range(2))
    fields = {}
    for name in sorted({name for sample in first for name in sample})[:MAX_FIELDS]:
        values = tuple(sample.get(name, 0.0) for sample in first)
        if values == tuple(sample.get(name, 0.0) for sample in second):
            fields[name] = values
    return DataFingerprint(selection=_selection_checksum(samples), fields=fields)


def _selection_checksum(dataset: object) -> int:
    """Return a checksum of the indices that `random_split` and other subsets have chosen."""
    if isinstance(dataset, Subset):
        indices = np.asarray(dataset.indices).astype(np.int64).tobytes()
        return zlib.crc32(indices, _selection_checksum(dataset.dataset))
    parts = dataset.datasets if isinstance(dataset, ConcatDataset) else ()
    return zlib.crc32(b"".join(_selection_checksum(part).to_bytes(4) for part in parts))


def _read(samples: Any, index: int) -> dict[str, float]:
    try:
        with seeded_rng(index):
            has_many = hasattr(samples, "__getitems__")
            return dict(_fields(samples.__getitems__([index])[0] if has_many else samples[index]))
    except Exception:  # training reports a broken sample, with its traceback
        return {}


def _fields(value: Any, name: str = "") -> Iterator[tuple[str, float]]:
    """Yield a name and a summary number for each array, number and string in a sample."""
    is_sequence = isinstance(value, list | tuple)
    if isinstance(value, Mapping):
        for key, part in value.items():
            yield from _fields(part, f"{name}[{key!r}]")
    elif is_sequence and (not name or not all(isinstance(part, Number) for part in value)):
        for at, part in enumerate(value[:MAX_FIELDS]):
            yield from _fields(part, f"{name}[{at}]")
    elif isinstance(value, str):  # machines may keep the same file in different folders
        text = os.path.basename(value) if os.path.exists(value) else value
        yield name, float(zlib.crc32(text.encode(errors="replace")))
    elif isinstance(value, torch.Tensor):
        yield name, project(value.detach().to_dense().cpu().double().numpy())
    elif is_sequence or isinstance(value, Number) or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        if array.dtype.kind in "biuf":
            yield name, project(array)


def project(array: np.ndarray[Any, Any]) -> float:
    """Return a weighted sum that depends on the order of the values but tolerates rounding."""
    values = np.nan_to_num(array.astype(np.float64).ravel(), posinf=0.0, neginf=0.0)
    weights = 1.0 + np.arange(values.size) * 0.6180339887 % 1.0
    total = float((np.abs(values) + values / 2) @ weights)
    return total if math.isfinite(total) else 0.0
