"""Checksums that are computed on a tensor's own device, and are the same on every device.

The bits of each value are read as an integer and multiplied by a constant for their position. Each
block of values is then summed. The integers never overflow, so a change of one value always changes
the sum of its block, and the order of the additions has no effect.

Shape suffixes: S values of a slab, K its blocks, B values of a block, W integers of a value.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import cache

import numpy as np
import torch
from torch import Tensor

from coterie.machine.compute.host_copies import all_to_host, to_device

BLOCK = 1 << 10
FACTOR_BITS = 21  # With 32 bits of a value and 10 of the block's size, a sum fits into 63.
CPU_SLAB, GPU_SLAB = 1 << 17, 1 << 22  # values at a time; a CPU's slab fits its cache
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int32}


class Checksums:
    """The checksums of dense tensors as they are now. Nothing waits for a device until `read`.

    With `dtype`, the values are converted first.

    >>> one, other = Checksums([torch.zeros(2), torch.tensor([0.0, -0.0])]).read()
    >>> one == other
    False
    """

    def __init__(self, tensors: Sequence[Tensor], dtype: torch.dtype | None = None) -> None:
        self._num_tensors = len(tensors)
        groups: defaultdict[object, dict[int, Tensor]] = defaultdict(dict)
        for index, values in enumerate(map(flat_values, tensors)):
            if len(values):
                groups[values.device, values.dtype][index] = values
        self._num_blocks = [
            {index: -(-len(values) // BLOCK) for index, values in group.items()}
            for group in groups.values()
        ]
        self._sums = [_block_sums([*group.values()], dtype) for group in groups.values()]

    def read(self, other: Checksums | None = None) -> list[bytes]:
        """Return the checksum of each tensor. `other` comes to the host in the same copy."""
        num_own = len(self._sums)
        on_host = all_to_host([*self._sums, *(other._sums if other else ())])
        self._sums = on_host[:num_own]
        if other:
            other._sums = on_host[num_own:]
        checksums = [b""] * self._num_tensors
        for num_blocks, sums in zip(self._num_blocks, self._sums, strict=True):
            sums_KW = sums.numpy()
            start = 0
            for index, num in num_blocks.items():
                checksums[index] = sums_KW[start : start + num].tobytes()
                start += num
        return checksums


def checksums_by_key[Key](tensors: Mapping[Key, Tensor]) -> dict[Key, bytes]:
    """Return a checksum of the shape and the values of each tensor, which reveals any change."""
    pairs = zip(tensors.items(), Checksums([*tensors.values()]).read(), strict=True)
    return {key: f"{each.shape}".encode() + checksum for (key, each), checksum in pairs}


def digest_of(
    tensors: Sequence[Tensor], dtype: torch.dtype | None = None, more: bytes = b""
) -> int:
    """Return a digest of 56 bits for some tensors, and for more data."""
    data = b"".join([*Checksums(tensors, dtype).read(), more])
    return int.from_bytes(hashlib.sha256(data).digest()[:7], "big")


def flat_values(tensor: Tensor) -> Tensor:
    """Return a tensor's values as a real vector, without a copy where possible."""
    values = tensor.detach().resolve_conj().resolve_neg()
    return (torch.view_as_real(values) if values.is_complex() else values).reshape(-1)


def _block_sums(vectors: Sequence[Tensor], dtype: torch.dtype | None) -> Tensor:
    factors_B = _factors(vectors[0].device)
    sums = []
    for slab_S in _slabs(vectors):
        slab_S = slab_S.to(dtype or slab_S.dtype)
        words_KBW = slab_S.view(_INTEGERS[slab_S.itemsize]).view(len(slab_S) // BLOCK, BLOCK, -1)
        sums.append(words_KBW.long().mul_(factors_B[:, None]).sum(1))
    return torch.cat(sums)


def _slabs(vectors: Sequence[Tensor]) -> Iterator[Tensor]:
    """Yield the vectors in new tensors of whole blocks. Zeros fill each vector's last block."""
    limit = CPU_SLAB if vectors[0].is_cpu else GPU_SLAB
    zeros_B = vectors[0].new_zeros(BLOCK)
    size = 0
    parts: list[Tensor] = []
    for part in (part for vector in vectors for part in torch.split(vector, limit)):
        if size + len(part) > limit:
            yield torch.cat(parts)
            parts = []
            size = 0
        padding = zeros_B[: -len(part) % BLOCK]
        parts += part, padding
        size += len(part) + len(padding)
    yield torch.cat(parts)


@cache
def _factors(device: torch.device) -> Tensor:
    """Return positive factors that look random, and that no release of a library can change."""
    words = np.frombuffer(hashlib.shake_128(b"checksum").digest(4 * BLOCK), "<u4")
    return to_device(torch.from_numpy((words >> 32 - FACTOR_BITS | 1).astype(np.int64)), device)
