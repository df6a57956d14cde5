"""Turns nested collections into columns of one type, so that no Python loop visits each value.

The columns depend only on the values, and not on how a library has stored them.
"""

from __future__ import annotations

import datetime
import decimal
import enum
import sys
import uuid
from array import array
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from operator import itemgetter
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coterie.tasks.datasets.contents.holdings import (
    MAPPINGS,
    SEQUENCES,
    attributes_of,
    file_behind,
    is_array,
    library_of,
)

CHUNK_ITEMS = 1 << 16  # of a list, which limits the memory for its columns
CHUNK_ROWS = 1 << 12  # of an Arrow table, whose rows may hold images
CHUNK_VALUES = 1 << 18  # of an array
MAX_FIELDS = 16  # Longer rows of equal length are sequences, such as tokens, and not records.
MAX_JOINED_VALUES = 256  # Smaller arrays in a list are joined.
MAX_DEPTH = 12
_PRINTABLE = (
    *(str, int, complex, range, PurePath, enum.Enum, uuid.UUID, decimal.Decimal, np.generic),
    *(datetime.date, datetime.time, datetime.timedelta),
)

Column = np.ndarray[Any, Any] | list[str] | bytes


def columns_of(collection: object, seen: set[int]) -> Iterator[Column]:
    """Yield all values of a collection. Objects whose IDs are in `seen` are left out.

    >>> [*columns_of([("cat.png", 0), ("dog.png", 1)], set())][-2:]
    [['cat.png', 'dog.png'], array([0, 1])]
    """
    if is_array(type(collection)):
        return _array_columns(collection, seen, 0)
    return _same_type_columns([collection], seen, 0)


def _columns(items: Sequence[Any], seen: set[int], depth: int) -> Iterator[Column]:
    if depth > MAX_DEPTH:
        return
    kinds = set(map(type, items))
    if kinds <= {str}:  # A column of paths stays whole, so that its files are looked up at once.
        yield list(items)
        return
    for start in range(0, len(items), CHUNK_ITEMS):
        chunk = items[start : start + CHUNK_ITEMS]
        if kinds == {int, float}:
            yield np.array(chunk, np.float64)
        elif len(kinds) == 1:
            yield from _same_type_columns(chunk, seen, depth)
        else:
            types = list(map(type, chunk))
            numbers = {kind: number for number, kind in enumerate(dict.fromkeys(types))}
            yield _layout(list(map(numbers.__getitem__, types)))
            for kind in numbers:
                yield from _same_type_columns([e for e in chunk if type(e) is kind], seen, depth)


def _same_type_columns(items: Sequence[Any], seen: set[int], depth: int) -> Iterator[Column]:
    kind = type(items[0])
    if kind in (int, bool, float) or issubclass(kind, np.number | np.bool_):
        values = np.array(items)
        yield [*map(str, items)] if values.dtype == object else values
    elif issubclass(kind, _PRINTABLE):
        yield [*map(str, items)]
    elif issubclass(kind, bytes):
        yield _layout(list(map(len, items)))
        yield from items
    elif issubclass(kind, tuple):
        yield from _sequence_columns(items, seen, depth + 1)
    elif kind in (Tensor, np.ndarray) and (joined := _join_small(items)):
        sizes, values = joined
        yield sizes
        yield from _array_columns(values, seen, depth + 1)
    elif kind is not type(None):
        if len(set(map(id, items))) < len(items):  # Rows may share a large object.
            numbers: dict[int, int] = {}
            yield _layout([numbers.setdefault(id(each), len(numbers)) for each in items])
            items = [*{id(each): each for each in items}.values()]
        yield from _object_columns(items, seen, depth + 1)


def _object_columns(items: Sequence[Any], seen: set[int], depth: int) -> Iterator[Column]:
    kind = type(items[0])
    if issubclass(kind, SEQUENCES):
        yield from _sequence_columns(items, seen, depth)
    elif issubclass(kind, set | frozenset):
        yield from _sequence_columns([sorted(each, key=repr) for each in items], seen, depth)
    elif issubclass(kind, MAPPINGS):
        yield from _mapping_columns(items, seen, depth)
    elif all(map(file_behind, items)):
        yield [*map(file_behind, items)]
    elif is_array(kind) or hasattr(kind, "__array_interface__"):
        for each in items:
            yield from _array_columns(each, seen, depth)
    elif new := [each for each in items if id(each) not in seen]:
        seen.update(map(id, new))
        yield from _mapping_columns([*map(attributes_of, new)], seen, depth)


def _sequence_columns(rows: Sequence[Any], seen: set[int], depth: int) -> Iterator[Column]:
    lengths = list(map(len, rows))
    yield _layout(lengths)
    if len(rows) > 1 and min(lengths) == max(lengths) <= MAX_FIELDS:
        for at in range(lengths[0]):
            yield from _columns(list(map(itemgetter(at), rows)), seen, depth)
        return
    step = max(1, CHUNK_VALUES * len(rows) // max(1, sum(lengths)))
    for start in range(0, len(rows), step):
        yield from _columns(list(chain.from_iterable(rows[start : start + step])), seen, depth)


def _mapping_columns(rows: Sequence[Any], seen: set[int], depth: int) -> Iterator[Column]:
    keys = _sorted_keys(rows[0])
    if len(rows) > 1 and all(map(rows[0].keys().__eq__, map(type(rows[0]).keys, rows))):
        yield repr(keys).encode()
        for key in keys:
            yield from _columns(list(map(itemgetter(key), rows)), seen, depth)
        return
    all_keys = [keys, *map(_sorted_keys, rows[1:])]
    values = [[*map(row.__getitem__, own)] for row, own in zip(rows, all_keys, strict=True)]
    yield from _sequence_columns(all_keys, seen, depth)
    yield from _sequence_columns(values, seen, depth)


def _sorted_keys(mapping: Any) -> list[Any]:
    """Sort the keys, whose order may be that of a set or of a folder's listing."""
    try:
        return sorted(mapping)
    except TypeError:
        return list(mapping)


def _join_small(arrays: Sequence[Any]) -> tuple[bytes, Any] | None:
    """Return the sizes and all values of small arrays, or None if they cannot be joined."""
    if isinstance(arrays[0], Tensor):
        sizes = [*map(Tensor.numel, arrays)]
    elif len({each.dtype for each in arrays}) == 1:
        sizes = [each.size for each in arrays]
    else:
        return None
    if max(sizes) > MAX_JOINED_VALUES:
        return None
    if isinstance(arrays[0], np.ndarray):
        return _layout(sizes), np.concatenate(arrays, None)
    with suppress(RuntimeError):  # Similar shapes need no call for each tensor.
        return _layout(sizes), torch.cat(list(arrays)).flatten()
    with suppress(RuntimeError):  # The devices or the layouts may differ.
        return _layout(sizes), torch.cat([*map(Tensor.flatten, arrays)])
    return None


def _array_columns(values: Any, seen: set[int], depth: int) -> Iterator[Column]:
    library = library_of(type(values))
    if isinstance(values, Tensor):
        yield from _tensor_columns(values.detach())
    elif library == "pyarrow":
        yield from _arrow_columns(values, seen, depth)
    elif library == "polars":
        for each in values.get_columns() if hasattr(values, "get_columns") else [values]:
            yield from _columns(each.to_list(), seen, depth)
    elif library == "pandas" and getattr(values, "ndim", 1) == 2:
        for each in (values.index, *(column for _, column in values.items())):
            yield from _array_columns(each, seen, depth)
    else:
        is_buffer = isinstance(values, array | bytearray)
        yield from _numpy_columns(
            np.asarray(memoryview(values) if is_buffer else values), seen, depth
        )


def _numpy_columns(values: np.ndarray[Any, Any], seen: set[int], depth: int) -> Iterator[Column]:
    yield _layout(values.shape)
    if values.dtype.names:
        for name in values.dtype.names:
            yield from _numpy_columns(values[name], seen, depth)
    elif values.dtype.kind not in "biufcmM":
        yield from _columns(values.ravel().tolist(), seen, depth + 1)
    else:
        rows = np.atleast_1d(values)
        step = max(1, CHUNK_VALUES * len(rows) // max(1, rows.size))
        for start in range(0, len(rows), step):
            yield rows[start : start + step].ravel()


def _tensor_columns(tensor: Tensor) -> Iterator[Column]:
    if tensor.is_meta:
        return
    if tensor.is_nested:
        yield from chain.from_iterable(map(_tensor_columns, tensor.unbind()))
    elif tensor.layout != torch.strided:
        sparse = tensor.to_sparse(layout=torch.sparse_coo).coalesce()
        yield from chain(_tensor_columns(sparse.indices()), _tensor_columns(sparse.values()))
    else:
        yield _layout(tensor.shape)
        rows: Any = tensor.dequantize() if tensor.is_quantized else tensor
        rows = rows if rows.ndim else rows[None]
        for part in rows.split(max(1, CHUNK_VALUES * len(rows) // max(1, rows.numel()))):
            is_narrow = part.is_floating_point() and part.element_size() < 4  # NumPy lacks these.
            yield (part.cpu().float() if is_narrow else part).numpy(force=True).ravel()


def _arrow_columns(values: Any, seen: set[int], depth: int) -> Iterator[Column]:
    arrow = sys.modules["pyarrow"]
    if isinstance(values, arrow.Table | arrow.RecordBatch):
        for column in values.columns:
            yield from _arrow_columns(column, seen, depth)
    elif isinstance(values, arrow.ChunkedArray):
        for start in range(0, len(values), CHUNK_ROWS):
            yield from _arrow_columns(values.slice(start, CHUNK_ROWS).combine_chunks(), seen, depth)
    elif isinstance(values, arrow.ExtensionArray):
        yield from _arrow_columns(values.storage, seen, depth)
    elif isinstance(values, arrow.StructArray):
        for part in values.flatten():
            yield from _arrow_columns(part, seen, depth)
    elif type(values) in (arrow.ListArray, arrow.LargeListArray, arrow.FixedSizeListArray):
        yield values.value_lengths().fill_null(-1).to_numpy()
        yield from _arrow_columns(values.flatten(), seen, depth)
    elif isinstance(values, arrow.Array):
        yield from _numpy_columns(values.to_numpy(zero_copy_only=False), seen, depth)


def _layout(numbers: Sequence[int]) -> bytes:
    """Encode lengths or positions as bytes, so that they are not taken for the IDs of files."""
    return array("q", numbers).tobytes()
