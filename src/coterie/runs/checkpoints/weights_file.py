"""A safetensors file whose frozen weights can be removed and put back without copying.

The file's metadata names the frozen weights and their digest. A receiver that already holds weights
with that digest needs only the rest of the file.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple, Protocol, cast

from coterie.runs.checkpoints.safetensors_header import Header, TensorEntry, values_start

_FROZEN_KEY = "coterie.frozen"


class Frozen(NamedTuple):
    """The names of a model's frozen weights, and the SHA-256 of their values."""

    names: tuple[str, ...] = ()
    digest: str = ""

    def to_metadata(self) -> dict[str, str]:
        """Return the names and the digest as safetensors metadata.

        >>> Frozen(("w",), "0f").to_metadata(), Frozen().to_metadata()
        ({'coterie.frozen': '[["w"], "0f"]'}, {})
        """
        return {_FROZEN_KEY: json.dumps(self)} if self.names else {}


class _InBlocks(Protocol):
    """A file that need not be in memory."""

    def blocks(self) -> Iterator[bytes | memoryview]: ...


def _read_if_frozen(file: _InBlocks) -> bytes:
    """Read a whole file if its header names frozen weights, and otherwise return b""."""
    blocks = file.blocks()
    head = bytearray()
    for block in blocks:
        head += block
        if len(head) >= values_start(head):
            break
    return b"".join([head, *blocks]) if _FROZEN_KEY.encode() in head else b""


@dataclass(frozen=True)
class WeightsFile:
    """The tensors of a safetensors file, as views of its bytes."""

    tensors: Mapping[str, TensorEntry]
    metadata: Mapping[str, str]
    frozen: Frozen

    @classmethod
    def parse(cls, data: bytes | _InBlocks | None) -> WeightsFile | None:
        """Parse a file. Return None unless it belongs to a model with frozen weights.

        >>> WeightsFile.parse(b"something else") is None
        True
        """
        if data is None or isinstance(data, WeightsFile):
            return data
        data = data if isinstance(data, bytes) else _read_if_frozen(data)
        try:
            header = Header.read(data)
            names, digest = json.loads(header.metadata[_FROZEN_KEY])
            return cls(header.tensors, header.metadata, Frozen(tuple(map(str, names)), str(digest)))
        except ValueError, LookupError, TypeError, RecursionError:
            return None

    @property
    def is_whole(self) -> bool:
        """Whether the file contains the frozen weights."""
        return self.tensors.keys() >= set(self.frozen.names)

    def without_frozen(self) -> WeightsFile:
        """Return the file without its frozen weights."""
        names = set(self.frozen.names)
        return replace(self, tensors={n: t for n, t in self.tensors.items() if n not in names})

    def with_frozen_of(self, whole: WeightsFile) -> WeightsFile:
        """Return the file completed with the frozen weights of another file."""
        frozen = {name: whole.tensors[name] for name in whole.frozen.names}
        return replace(self, tensors={**self.tensors, **frozen})

    def __len__(self) -> int:
        return sum(map(len, self._parts))

    def blocks(self) -> Iterator[memoryview]:
        """Iterate over the bytes in order."""
        return iter(self._parts)

    @cached_property
    def _parts(self) -> list[memoryview]:
        return [
            memoryview(cast(bytes, data))[start : start + num_bytes]
            for data, start, num_bytes in Header(self.tensors, self.metadata).ranges()
        ]
