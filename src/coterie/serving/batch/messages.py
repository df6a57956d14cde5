"""What a batch job and its replicas exchange, and its encoding as JSON with raw buffers."""

from __future__ import annotations

import json
import struct
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from coterie.config.chat_options import Vision
from coterie.config.column_spec import ColumnSpec
from coterie.data.files.data_file import reading
from coterie.data.samples.arrays import TensorSpec, as_objects
from coterie.serving.models.model import Arrays

# No file can name a column like these. They hold a chat with its images, a request of an OpenAI
# batch file, the encoded row of a table, and the tokens and labels of an example.
CHAT, REQUEST, ENCODED, EXAMPLE = "\0chat", "\0request", "\0encoded", "\0example"
FINISH_REASON = "finish_reason"
LOCAL_USE = ("transform", "tokenizer")  # These name code or files, so no peer may set them.
LONG_TEXT_CHARS = 1 << 20  # A longer text travels as a buffer, because JSON is much slower.
_KIND = "\0"
_LENGTH = struct.Struct("<Q")


@dataclass(frozen=True)
class Order:
    """The options that decide what a replica computes for a row."""

    use: dict[str, Any] = field(default_factory=dict)
    bits: int | None = None
    outputs: list[str] = field(default_factory=list)  # If it is empty, all outputs are kept.
    is_pooled: bool = False  # whether an embedding model leaves out the vectors of tokens
    sampling: dict[str, Any] = field(default_factory=dict)
    seed: int = 0
    schema: dict[str, Any] | None = None
    generates: bool = True  # False if a language model only computes losses


@dataclass(frozen=True)
class ModelInfo:
    """What a replica reports about its model, so that the job need not load the model itself."""

    name: str
    forms: tuple[tuple[TensorSpec, ...], ...]
    outputs: tuple[str, ...]
    columns: tuple[str, ...] = ()
    encoding: tuple[ColumnSpec, ...] = ()
    class_names: tuple[str, ...] = ()
    logits: frozenset[str] = frozenset()
    is_language_model: bool = False
    max_response_tokens: int = 0  # It is 0 unless the model chats.
    task_fields: tuple[str, ...] = ()
    # The replicas of one job may differ in the remaining fields.
    vision: Vision | None = field(default=None, compare=False)
    warning: str = field(default="", compare=False)
    is_divisible: bool = field(default=True, compare=False)
    chunk_rows: int = field(default=1, compare=False)  # until the replica's speed is known
    num_streams: int = field(default=0, compare=False)  # single rows that its engine takes at once
    version: str = field(default="", compare=False)
    device: str = field(default="cpu", compare=False)
    purpose_warning: str = field(default="", compare=False)


class Part(NamedTuple):
    """The outputs of consecutive rows, or the error of one row."""

    num_rows: int
    outputs: Arrays
    error: str = ""


@dataclass(frozen=True)
class _LongText:
    text: str


def count_rows(arrays: Arrays) -> int:
    return len(next(iter(arrays.values())))


def take(arrays: Arrays, rows: Any) -> dict[str, Any]:
    """Select the same rows of all arrays."""
    return {name: array[rows] for name, array in arrays.items()}


def pack(value: Any, keeps_paths: bool = False) -> bytes:
    """Encode JSON values, bytes and arrays. By default, a path becomes the content of its file.

    >>> unpack(pack({"x": np.ones((1, 2), np.int8), "y": as_objects(["é", b"PNG"])}))
    {'x': array([[1, 1]], dtype=int8), 'y': array(['é', b'PNG'], dtype=object)}
    """
    buffers: list[bytes] = []

    def cell(item: Any) -> Any:
        if type(item) is list and item and type(item[0]) is str:
            return [*map(cell, item)]
        return _LongText(item) if type(item) is str and len(item) > LONG_TEXT_CHARS else item

    def encode(item: Any) -> Any:
        if isinstance(item, np.ndarray):
            data = [*map(cell, item.ravel().tolist())] if item.dtype == object else item.tobytes()
            return {_KIND: [item.dtype.str, item.shape, data]}
        if isinstance(item, Path):
            with reading(item):
                return {_KIND: str(item)} if keeps_paths else item.read_bytes()
        if isinstance(item, _LongText):
            buffers.append(item.text.encode(errors="surrogatepass"))
            return {_KIND: [len(buffers[-1])]}
        buffers.append(item)
        return {_KIND: len(item)}

    header = json.dumps(value, default=encode, ensure_ascii=False).encode(errors="surrogatepass")
    return b"".join([_LENGTH.pack(len(header)), header, *buffers])


def unpack(data: bytes, keeps_paths: bool = False) -> Any:
    """Decode the result of `pack`. Data from a peer must not be allowed to name paths."""
    end = _LENGTH.size + _LENGTH.unpack_from(data)[0]

    def decode(item: dict[str, Any]) -> Any:
        nonlocal end
        match item.get(_KIND):
            case int(size):
                end += size
                return data[end - size : end]
            case str(path) if keeps_paths:
                return Path(path)
            case [int(size)]:
                end += size
                return str(memoryview(data)[end - size : end], "utf-8", "surrogatepass")
            case [_, shape, list(cells)]:
                return as_objects(cells).reshape(shape)
            case [dtype, shape, raw]:
                return np.frombuffer(raw, dtype).reshape(shape)
        return item

    return json.loads(data[_LENGTH.size : end].decode(errors="surrogatepass"), object_hook=decode)
