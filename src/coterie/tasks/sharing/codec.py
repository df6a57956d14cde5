"""Encodes samples as a JSON description followed by raw bytes. Decoding never runs code."""

from __future__ import annotations

import collections
import functools
import hashlib
import json
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coterie.errors import JobError

LENGTH_BYTES = 4
ARRAY_KINDS = "biufcSUmM"  # Other arrays hold Python objects or records.
DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}


def encode(value: Any) -> bytes:
    """Encode nested tensors, arrays, numbers, text and bytes, or raise JobError.

    >>> decode(encode({"x": (torch.ones(2), b"raw"), 3: [None, "text"]}))
    {'x': (tensor([1., 1.]), b'raw'), 3: [None, 'text']}
    """
    blob = bytearray()
    header = json.dumps(_describe(value, blob), separators=(",", ":")).encode()
    return b"".join([len(header).to_bytes(LENGTH_BYTES), header, blob])


def decode(data: bytes) -> Any:
    """Decode a value into new memory, which the caller may modify."""
    start = LENGTH_BYTES + int.from_bytes(data[:LENGTH_BYTES])
    return _rebuild(json.loads(data[LENGTH_BYTES:start].decode()), memoryview(data)[start:])


def digest_of(data: bytes) -> bytes:
    """Return the digest by which two machines compare an encoded sample."""
    return hashlib.sha256(data).digest()


def find_image(data: bytes) -> tuple[int, list[int]] | None:
    """Return the position and the shape of the largest 3D tensor or array of bytes in a value.

    >>> find_image(encode([torch.ones(1), torch.ones(3, 2, 2, dtype=torch.uint8)]))
    (86, [3, 2, 2])
    """
    images: list[tuple[int, int, list[int]]] = []

    def visit(described: dict[str, Any]) -> None:
        match described.get("tensor") or described.get("array"):
            case [start, stop, "torch.uint8" | "|u1", [_, _, _] as shape]:
                images.append((stop - start, start, shape))

    header_end = LENGTH_BYTES + int.from_bytes(data[:LENGTH_BYTES])
    header = data[LENGTH_BYTES:header_end]
    if b'"torch.uint8"' in header or b'"|u1"' in header:  # Parsing a list of tokens takes time.
        json.loads(header, object_hook=visit)
    if not images:
        return None
    _, start, shape = max(images)
    return header_end + start, shape


def raw_bytes(tensor: Tensor) -> np.ndarray[Any, Any]:
    """Return the bytes of a dense tensor's values, in row-major order."""
    flat = tensor.detach().cpu().resolve_conj().contiguous().view(-1)
    return flat.as_strided(flat.shape, (1,)).view(torch.uint8).numpy()


def to_tensor(data: bytearray, dtype: str, shape: list[int]) -> Tensor:
    """Return a tensor that uses the memory of `data`."""
    if not data:
        return torch.empty(shape, dtype=DTYPES[dtype])
    return torch.frombuffer(data, dtype=DTYPES[dtype]).view(shape)


def _describe(value: Any, blob: bytearray) -> Any:
    def store(data: bytes | bytearray | memoryview) -> list[int]:
        blob.extend(data)
        return [len(blob) - len(data), len(blob)]

    match value:
        case np.ndarray() | np.generic() if value.dtype.kind in ARRAY_KINDS and value.itemsize:
            shape = value.shape if isinstance(value, np.ndarray) else None
            return {"array": [*store(value.tobytes()), value.dtype.str, shape]}
        case None | int() | float() | str():
            return value
        case Tensor(layout=torch.strided, is_nested=False, is_quantized=False):
            return {"tensor": [*store(raw_bytes(value).data), str(value.dtype), value.shape]}
        case bytes() | bytearray():
            return {"bytes": store(value)}
        case list() if set(map(type, value)) <= {int, float}:  # such as tokens
            return value
        case list():
            return [_describe(item, blob) for item in value]
        case tuple():
            return {"tuple": [_describe(list(value), blob), getattr(value, "_fields", ())]}
        case Mapping():
            return {"dict": [_describe(list(pair), blob) for pair in value.items()]}
    raise JobError(
        f"A sample contains an object of type {type(value).__name__}, which cannot be sent. Return "
        "dense tensors, numeric arrays, numbers, text or bytes, or copy the data to every machine."
    )


def _rebuild(described: Any, blob: memoryview) -> Any:
    if isinstance(described, list):
        return [_rebuild(item, blob) for item in described]
    if not isinstance(described, dict):
        return described
    match described.popitem():
        case "tensor", [start, stop, dtype, shape]:
            return to_tensor(bytearray(blob[start:stop]), dtype, shape)
        case "array", [start, stop, dtype, shape]:
            flat = np.frombuffer(bytearray(blob[start:stop]), dtype)  # It refuses object arrays.
            return flat[0] if shape is None else flat.reshape(shape)
        case "bytes", [start, stop]:
            return bytes(blob[start:stop])
        case "tuple", [items, names]:
            values = _rebuild(items, blob)
            return _named_tuple(*names)(*values) if names else tuple(values)
        case "dict", pairs:
            return dict(_rebuild(pairs, blob))
    raise JobError("A sample has an unknown format. Install the same Coterie on every machine.")


@functools.cache
def _named_tuple(*names: str) -> Any:
    return collections.namedtuple("Sample", names, rename=True)
