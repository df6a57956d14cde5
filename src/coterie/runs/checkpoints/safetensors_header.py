"""Reads and writes the header of a safetensors file, without torch and without its values."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from coterie.errors import CheckpointError
from coterie.machine.files.byte_ranges import ByteRange, ByteSource, LocalFile

LENGTH_BYTES = 8
MAX_HEADER_BYTES = 100_000_000  # the limit of the format
METADATA_KEY = "__metadata__"


class TensorEntry(NamedTuple):
    """A tensor's type as safetensors names it, its shape, and the position of its values."""

    dtype: str
    shape: tuple[int, ...]
    values: ByteRange

    @property
    def item_bytes(self) -> int:
        """The size of one value, or 0 for an empty tensor."""
        return self.values.num_bytes // max(1, math.prod(self.shape))


@dataclass(frozen=True)
class Header:
    """The tensors and the metadata of one or more files."""

    tensors: Mapping[str, TensorEntry]
    metadata: Mapping[str, str]

    @classmethod
    def read(cls, file: ByteSource | bytes) -> Header:
        """Read a file's header, or raise ValueError if it is invalid.

        >>> Header.read(encode_header({}, {"step": "3"}))
        Header(tensors={}, metadata={'step': '3'})
        """
        offset = values_start(ByteRange(file, 0, LENGTH_BYTES).read())
        if not 0 < offset - LENGTH_BYTES <= MAX_HEADER_BYTES:
            raise ValueError("it has no header")
        text = ByteRange(file, LENGTH_BYTES, offset - LENGTH_BYTES).read()
        tensors = {}
        try:
            entries = json.loads(text)
            metadata = dict(entries.pop(METADATA_KEY, None) or {})
            for name, entry in entries.items():
                start, stop = map(int, entry["data_offsets"])
                shape = tuple(map(int, entry["shape"]))
                if min(start, stop - start, *shape) < 0:
                    raise ValueError(f"{name} has a negative size or position")
                values = ByteRange(file, offset + start, stop - start)
                tensors[name] = TensorEntry(str(entry["dtype"]), shape, values)
        except (LookupError, TypeError, AttributeError, RecursionError, OverflowError) as error:
            raise ValueError(f"its header is malformed: {error}") from error
        return cls(tensors, metadata)

    @classmethod
    def open(cls, paths: Iterable[Path]) -> Header:
        """Combine the headers of files, which stay readable after a run deletes them."""
        tensors: dict[str, TensorEntry] = {}
        metadata: dict[str, str] = {}
        for file in map(LocalFile.open, paths):
            with header_errors(file):
                header = cls.read(file)
                ranges = [each.values for each in header.tensors.values()]
                if max((r.start + r.num_bytes for r in ranges), default=0) > file.num_bytes:
                    raise ValueError("it is truncated")
            tensors |= header.tensors
            metadata |= header.metadata
        return cls(tensors, metadata)

    def ranges(self) -> list[ByteRange]:
        """Return the parts of one file with all tensors. Wide types come first, for alignment."""
        ordered = sorted(self.tensors.items(), key=lambda item: (-item[1].item_bytes, item[0]))
        sizes = {name: (each.dtype, each.shape, each.values.num_bytes) for name, each in ordered}
        return [ByteRange.of(encode_header(sizes, self.metadata)), *(e.values for _, e in ordered)]


def values_start(head: bytes | bytearray) -> int:
    """Return the position at which the header ends, given the first bytes of a file."""
    return LENGTH_BYTES + int.from_bytes(head[:LENGTH_BYTES], "little")


def encode_header(
    tensors: Mapping[str, tuple[str, Sequence[int], int]], metadata: Mapping[str, str]
) -> bytes:
    """Return the header for tensors with these types, shapes and sizes in bytes, in this order."""
    entries: dict[str, object] = {METADATA_KEY: dict(metadata)} if metadata else {}
    stop = 0
    for name, (dtype, shape, num_bytes) in tensors.items():
        start, stop = stop, stop + num_bytes
        entries[name] = {"dtype": dtype, "shape": shape, "data_offsets": [start, stop]}
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % LENGTH_BYTES)
    return len(text).to_bytes(LENGTH_BYTES, "little") + text


@contextmanager
def header_errors(file: object) -> Iterator[None]:
    """Turn a ValueError about a header into a CheckpointError that names the file."""
    try:
        yield
    except ValueError as error:
        raise CheckpointError(
            f"{file} cannot be read as a safetensors file ({error!s:.200}). Use an undamaged "
            "file with weights of 16 or 32 bits."
        ) from error
