"""Reads and writes safetensors files one tensor at a time.

The safetensors library maps whole files, and mapped pages count towards a process's memory limit.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from coterie.machine.files.byte_ranges import ByteSource, LocalFile
from coterie.runs.checkpoints.safetensors_header import Header, encode_header, header_errors

BLOCK_BYTES = 4 << 20
DTYPES = {
    "BOOL": torch.bool,
    "U8": torch.uint8,
    "I8": torch.int8,
    "I16": torch.int16,
    "I32": torch.int32,
    "I64": torch.int64,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "F8_E8M0": torch.float8_e8m0fnu,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "F32": torch.float32,
    "F64": torch.float64,
    "C64": torch.complex64,
}
DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}
# A saved state uses only the types that every version of safetensors can load.
STATE_DTYPES = frozenset(dtype for name, dtype in DTYPES.items() if not name.startswith("F8"))


class TensorInfo(NamedTuple):
    """The type and shape of a stored tensor."""

    dtype: torch.dtype
    shape: tuple[int, ...]

    @property
    def num_bytes(self) -> int:
        """The size of its values."""
        return math.prod(self.shape) * self.dtype.itemsize


class StoredTensors(Protocol):
    """Named tensors that take no memory until they are read."""

    @property
    def index(self) -> Mapping[str, TensorInfo]:
        """The type and shape of every tensor."""

    def read(self, name: str, rows: slice | None = None) -> Tensor:
        """Return a copy of a tensor, or of consecutive rows of it, on the CPU."""


class TensorPlace(NamedTuple):
    """The position of a tensor's values in a file."""

    info: TensorInfo
    file: ByteSource
    start: int

    @classmethod
    def append(cls, file: LocalFile, tensor: Tensor) -> TensorPlace:
        """Write a tensor at the end of a file."""
        info = TensorInfo(tensor.dtype, tuple(tensor.shape))
        return cls(info, file, file.append(bytes_of(tensor)))

    def read(self, rows: slice | None = None) -> Tensor:
        """Return a copy of the tensor, or of consecutive rows of it."""
        (dtype, shape), start = self.info, self.start
        if rows is not None:
            chosen = range(shape[0])[rows]
            assert chosen.step == 1
            start += chosen.start * TensorInfo(dtype, shape[1:]).num_bytes
            shape = (len(chosen), *shape[1:])
        tensor = torch.empty(shape, dtype=dtype, device="cpu")
        if tensor.numel():
            self.file.read_into(start, bytes_of(tensor))
        return tensor

    def blocks(self, block_bytes: int = BLOCK_BYTES) -> Iterator[memoryview]:
        """Yield the tensor's bytes in order."""
        for offset in range(0, self.info.num_bytes, block_bytes):
            block = memoryview(bytearray(min(block_bytes, self.info.num_bytes - offset)))
            self.file.read_into(self.start + offset, block)
            yield block


@dataclass(frozen=True)
class TensorFiles:
    """Tensors in any number of files. `len` and `blocks` describe them as one safetensors file."""

    places: Mapping[str, TensorPlace]
    metadata: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def open(cls, paths: Iterable[Path]) -> TensorFiles:
        """Open safetensors files, and read only their headers."""
        return cls.joined([cls.parse(LocalFile.open(path)) for path in paths])

    @classmethod
    def joined(cls, files: list[TensorFiles]) -> TensorFiles:
        """Combine the tensors and the metadata of several files."""
        return cls(
            {name: place for file in files for name, place in file.places.items()},
            {key: value for file in files for key, value in file.metadata.items()},
        )

    @classmethod
    def parse(cls, file: ByteSource) -> TensorFiles:
        """Read the header of a safetensors file. Raise CheckpointError if it is invalid."""
        with header_errors(file):
            header = Header.read(file)
            places = {}
            for name, (dtype, shape, values) in header.tensors.items():
                if dtype not in DTYPES:
                    raise ValueError(f"{name} has the unsupported type {dtype}")
                info = TensorInfo(DTYPES[dtype], shape)
                if values.num_bytes != info.num_bytes:
                    raise ValueError(f"the size of {name} does not match its shape")
                places[name] = TensorPlace(info, file, values.start)
        return cls(places, header.metadata)

    @cached_property
    def index(self) -> Mapping[str, TensorInfo]:
        """The type and shape of every tensor."""
        return {name: place.info for name, place in self.places.items()}

    def read(self, name: str, rows: slice | None = None) -> Tensor:
        """Return a copy of a tensor, or of consecutive rows of it, on the CPU."""
        return self.places[name].read(rows)

    def __len__(self) -> int:
        header, _ = file_header(self.index, self.metadata)
        return len(header) + sum(info.num_bytes for info in self.index.values())

    def blocks(self) -> Iterator[bytes | memoryview]:
        """Yield the bytes of one safetensors file that holds all the tensors."""
        header, names = file_header(self.index, self.metadata)
        yield header
        for name in names:
            yield from self.places[name].blocks()


def file_header(
    index: Mapping[str, TensorInfo], metadata: Mapping[str, str]
) -> tuple[bytes, list[str]]:
    """Return the header of a safetensors file, and the order in which the values must follow.

    Wide types come first, so that every tensor is aligned.
    """
    names = sorted(index, key=lambda name: (-index[name].dtype.itemsize, name))
    sizes = {n: (DTYPE_NAMES[index[n].dtype], index[n].shape, index[n].num_bytes) for n in names}
    return encode_header(sizes, metadata), names


def bytes_of(values: Tensor) -> memoryview:
    """Return a tensor's bytes in row-major order, without a copy if it is contiguous on the CPU."""
    # A single value counts as contiguous with any stride, which `view` would refuse.
    flat = values.detach().cpu().contiguous().as_strided((values.numel(),), (1,))
    return flat.view(torch.uint8).numpy().data
