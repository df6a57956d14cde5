"""Reads the header of a GGUF file, and rows of its tensors.

`gguf.GGUFReader` maps the whole file, which counts towards a process's memory limit, and creates
several arrays for each token of the vocabulary.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import torch
from torch import Tensor

from coterie.data.pretrained.gguf_files import MAGIC
from coterie.data.pretrained.weights_files import TensorInfo, TensorPlace
from coterie.errors import JobError, quoted
from coterie.machine.files.byte_ranges import LocalFile

if TYPE_CHECKING:
    from gguf import GGMLQuantizationType

NUMBER_FORMATS = dict(zip((*range(8), 10, 11, 12), "BbHhIif?Qqd", strict=True))  # by value type
STRING_TYPE = 8
ARRAY_TYPE = 9


class UnsupportedError(Exception):
    """A valid file that cannot be run faithfully. The message says what the file has."""


@dataclass(frozen=True)
class StoredTensor:
    """A tensor in a file. Its shape is in the order of PyTorch."""

    kind: GGMLQuantizationType
    shape: tuple[int, ...]
    place: TensorPlace  # the bytes of each row

    @property
    def is_blank(self) -> bool:
        """Whether all of its bytes are zero."""
        return not any(block.tobytes().strip(b"\0") for block in self.place.blocks(1 << 16))

    def read(self, rows: Tensor | None = None) -> Tensor:
        """Return the bytes of some rows, which are counted through all matrices of a stack."""
        if rows is None or not len(rows):
            return self.place.read(None if rows is None else slice(0))
        first = int(rows.min())
        return self.place.read(slice(first, int(rows.max()) + 1)).index_select(0, rows - first)


@dataclass(frozen=True)
class GgufFile:
    """The metadata and the tensors of a model."""

    metadata: dict[str, Any]
    tensors: dict[str, StoredTensor]

    @classmethod
    def open(cls, paths: Sequence[Path]) -> GgufFile:
        """Read the headers of all parts, or raise JobError if one is invalid or missing."""
        parts = [_read_part(path) for path in paths]
        tensors = {name: each for part in parts for name, each in part.tensors.items()}
        for number, (path, part) in enumerate(zip(paths, parts, strict=True)):
            own, count = part.metadata.get("split.no", 0), part.metadata.get("split.count") or 1
            if (own, count) != (number, len(paths)):
                raise JobError(
                    f"{path} is part {own + 1} of {count}. Put all parts into one folder under "
                    f"their original names, such as model-00001-of-{count:05}.gguf."
                )
        return cls(parts[0].metadata, tensors)


class _Header:
    """Reads consecutive values, and never allocates more than the file holds."""

    def __init__(self, stream: BinaryIO, num_bytes: int) -> None:
        self._stream = stream
        self._remaining_bytes = num_bytes - stream.tell()

    def _take(self, num_bytes: int) -> bytes:
        self._remaining_bytes -= num_bytes
        if self._remaining_bytes < 0:
            raise EOFError
        return self._stream.read(num_bytes)

    def numbers(self, code: str, count: int) -> list[Any]:
        data = self._take(count * struct.calcsize(code))
        return [*struct.unpack(f"<{count}{code}", data)]

    def integer(self, num_bytes: int) -> int:
        return int.from_bytes(self._take(num_bytes), "little")

    def text(self) -> str:
        return self._take(self.integer(8)).decode()

    def value(self) -> Any:
        if (kind := self.integer(4)) == ARRAY_TYPE:
            return self._values(self.integer(4), self.integer(8))
        return self._values(kind, 1)[0]

    def _values(self, kind: int, count: int) -> list[Any]:
        if kind == STRING_TYPE:
            return [self.text() for _ in range(count)]
        return self.numbers(NUMBER_FORMATS[kind], count)

    def tensor(self) -> tuple[tuple[int, ...], int, int]:
        """Read the shape, the type and the position of a tensor."""
        return tuple(self.numbers("Q", self.integer(4))[::-1]), self.integer(4), self.integer(8)


def _read_part(path: Path) -> GgufFile:
    from gguf import GGUF_DEFAULT_ALIGNMENT

    try:
        file = LocalFile.open(path)
        with path.open("rb") as stream:
            _check_start(path, stream.read(8))
            header = _Header(stream, file.num_bytes)
            num_tensors, num_keys = header.numbers("Q", 2)
            metadata = {header.text(): header.value() for _ in range(num_keys)}
            entries = {header.text(): header.tensor() for _ in range(num_tensors)}
            start = stream.tell()
        start += -start % metadata.get("general.alignment", GGUF_DEFAULT_ALIGNMENT)
        return GgufFile(metadata, {n: _tensor(file, start, *each) for n, each in entries.items()})
    except JobError:  # It is also a ValueError.
        raise
    except OSError as error:
        raise JobError(f"{path} cannot be read ({error.strerror}). Check its owner.") from error
    except EOFError:
        raise JobError(f"{path} is truncated. Copy or download it again.") from None
    except (ValueError, LookupError, TypeError, ArithmeticError) as error:
        raise JobError(f"{path} is damaged ({quoted(error):.200}). Download it again.") from error


def _check_start(path: Path, start: bytes) -> None:
    if start == b"version ":
        raise JobError(f"{path} is only a Git LFS pointer. Download the model with: git lfs pull")
    if not MAGIC.startswith(start[:4]):
        raise JobError(
            f"{path} is not a GGUF file, because it starts with {start!r}. Download it again, "
            "and unpack it if it is compressed."
        )
    if len(start) < 8:
        raise EOFError
    if (version := int.from_bytes(start[4:], "little")) not in (2, 3):
        raise UnsupportedError(f"format version {version}" if start[4] else "big-endian byte order")


def _tensor(
    file: LocalFile, start: int, shape: tuple[int, ...], number: int, offset: int
) -> StoredTensor:
    from gguf import GGML_QUANT_SIZES, GGMLQuantizationType

    if number not in GGML_QUANT_SIZES:
        raise UnsupportedError(f"tensors of the type number {number}")
    block_size, block_bytes = GGML_QUANT_SIZES[kind := GGMLQuantizationType(number)]
    *outer, width = shape or (1,)
    if width % block_size:
        raise ValueError(f"rows of {width} values cannot be stored in {kind.name}")
    info = TensorInfo(torch.uint8, (math.prod(outer), width // block_size * block_bytes))
    if start + offset + info.num_bytes > file.num_bytes:
        raise EOFError
    return StoredTensor(kind, (*outer, width), TensorPlace(info, file, start + offset))
