"""A codec with one bit for each value, which keeps the length and the direction of an update.

Plain signs shrink an update, and error feedback sends the rest a step later. At a high learning
rate, that delay harms a model. After a random rotation, the values of any block are about normally
distributed, so one scale makes their signs unbiased, and the error has no preferred direction.

A packet holds a bfloat16 scale for each block, followed by the signs of whole blocks. The lowest
bits of a scale select the block's rotation, so a packet can be decoded without a shared seed.

Shape suffixes: N values of the update, K blocks, B values and Y bytes of a block, R rotations.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from coterie.sync.codecs.base import (
    Codec,
    as_bytes,
    check_packet_size,
    from_bytes,
    next_to,
    raise_unless_finite,
)
from coterie.sync.codecs.quantization import (
    BITS_PER_BYTE,
    SCALE_BYTES,
    as_blocks,
    bfloat16_dtype,
    pack_codes,
    peaks,
    slabs,
    unpack_codes,
)
from coterie.sync.transforms import TINY

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from coterie.types import StepContext

BLOCK = 128
CODE_BYTES = BLOCK // BITS_PER_BYTE
NUM_ROTATIONS = 128  # one for each mantissa of a bfloat16
# The mean magnitude of normal values is √(2/π) of their root mean square. That and the length of
# a Hadamard row each contribute a factor of √BLOCK.
SCALE_PER_NORM = math.sqrt(math.pi / 2) / BLOCK


@dataclass(frozen=True, repr=False)
class RotatedSign(Codec):
    """Send the signs of randomly rotated blocks of 128 values, as in DRIVE (Vargaftik et al. 2021).

    Unlike `Sign`, it does not shrink an update. Its error is three quarters as long as the update,
    and is spread evenly over each block, so it suits the small updates of single steps. Wrap it in
    `ErrorFeedback`.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> delta_N = torch.randn(100_000, generator=torch.Generator().manual_seed(0)) ** 3
    >>> packed = RotatedSign().encode(delta_N, StepContext())
    >>> sent_N = RotatedSign().decode(packed, delta_N, StepContext())
    >>> len(packed), round(float(sent_N @ delta_N / (delta_N @ delta_N)), 1)
    (14076, 1.0)
    """

    block = BLOCK
    pack_ns: ClassVar[float] = 4.7
    unpack_ns: ClassVar[float] = 5.6

    def encode(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        size = delta_N.numel()
        packed = as_bytes(delta_N[:0]).new_empty(self.packet_bytes(size))
        scales_K = packed[: self.header_bytes(size)].view(bfloat16_dtype(delta_N))
        codes = packed[self.header_bytes(size) :].view(-1, CODE_BYTES)
        scratch = delta_N[:0].float()
        tables = _tables_for(delta_N)
        for slab in slabs(delta_N, BLOCK):
            blocks_KB, scratch = as_blocks(delta_N[slab], BLOCK, scratch)
            blocks = _blocks_of(slab)
            peak_K = peaks(blocks_KB).clamp_min_(TINY)
            blocks_KB.div_(peak_K[:, None])  # so that their squares stay within float32
            scales_K[blocks] = blocks_KB.norm(dim=1).mul_(SCALE_PER_NORM).mul_(peak_K)
            rotated_KB = blocks_KB.mul_(tables.flips_of(scales_K[blocks])) @ tables.hadamard_BB
            codes[blocks] = pack_codes(rotated_KB.ge(0).flatten(), 1).view(-1, CODE_BYTES)
        raise_unless_finite(bool(scales_K.isfinite().all()), self)
        return packed

    def decode(self, packed: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        size = like_N.numel()
        check_packet_size(packed, self.packet_bytes(size))
        packed = next_to(packed, like_N)
        scales_K = from_bytes(packed[: self.header_bytes(size)], bfloat16_dtype(like_N))
        codes = packed[self.header_bytes(size) :].view(-1, CODE_BYTES)
        out_N = like_N.new_empty(size)
        tables = _tables_for(like_N)
        for slab in slabs(like_N, BLOCK):
            blocks = _blocks_of(slab)
            values_KB = tables.flips_of(scales_K[blocks]).mul_(scales_K[blocks, None])
            values_KB.view(-1, CODE_BYTES, BITS_PER_BYTE).mul_(tables.rotate_signs(codes[blocks]))
            out_N[slab] = values_KB.flatten()[: slab.stop - slab.start]
        return out_N

    def header_bytes(self, size: int) -> int:
        return SCALE_BYTES * math.ceil(size / BLOCK)

    def packet_bytes(self, size: int) -> int:
        return (SCALE_BYTES + CODE_BYTES) * math.ceil(size / BLOCK)

    def part(self, packed: Tensor, size: int, where: slice) -> Tensor:
        part_size = where.stop - where.start
        part_packet = packed.new_zeros(self.packet_bytes(part_size))
        sections = packed.tensor_split([self.header_bytes(size)])
        targets = part_packet.tensor_split([self.header_bytes(part_size)])
        for section, target, width in zip(
            sections, targets, (SCALE_BYTES, CODE_BYTES), strict=True
        ):
            kept = section.view(-1, width)[_blocks_of(where)].flatten()
            target[: len(kept)] = kept
        return part_packet

    def bound(self, norm: float | None) -> float | None:
        """Bound the norm, which grows by √(π/2) and by the rounding of the scales."""
        return None if norm is None else norm * SCALE_PER_NORM * BLOCK * (1 + 2**-8)

    def efficiency(self) -> float:
        """Estimate a small loss, so that more bits are preferred where they cost little time."""
        return 0.95


def _blocks_of(values: slice) -> slice:
    return slice(values.start // BLOCK, math.ceil(values.stop / BLOCK))


class _Tables:
    """The constants of the rotations on one device."""

    def __init__(self, like: Tensor) -> None:
        self.hadamard_BB = like.new_ones((1, 1))
        while len(self.hadamard_BB) < BLOCK:
            self.hadamard_BB = self.hadamard_BB.kron(like.new_tensor([[1, 1], [1, -1]]))
        # A hash gives the same signs on all machines, unlike a random generator.
        digest = hashlib.shake_128(b"rotations").digest(NUM_ROTATIONS * BLOCK)
        self._flips_RB = like.new_tensor([1 if byte % 2 else -1 for byte in digest]).view(-1, BLOCK)
        bits = unpack_codes(like.new_tensor(range(256)).byte(), 1, 256 * BITS_PER_BYTE)
        signs = 2 * bits.view(256, BITS_PER_BYTE).float() - 1
        self._rotated_bytes = (signs @ self.hadamard_BB[:BITS_PER_BYTE, :BITS_PER_BYTE]).float()

    def flips_of(self, scales_K: Tensor) -> Tensor:
        """Return the random signs that precede these blocks' Hadamard product, as a new tensor."""
        choices_K = scales_K.view(scales_K[:0].short().dtype).int() & (NUM_ROTATIONS - 1)
        return self._flips_RB.index_select(0, choices_K)

    def rotate_signs(self, codes_KY: Tensor) -> Tensor:
        """Multiply packed signs by the Hadamard matrix, into the shape (K, Y, 8).

        The matrix is the Kronecker product of one within each byte, which is looked up, and one
        across the bytes. All sums are small integers, so every device computes exactly the same.
        """
        within = self._rotated_bytes.index_select(0, codes_KY.T.flatten().int())
        across = self.hadamard_BB[:CODE_BYTES, :CODE_BYTES] @ within.view(CODE_BYTES, -1)
        return across.view(CODE_BYTES, -1, BITS_PER_BYTE).transpose(0, 1)


_tables: dict[torch.device, _Tables] = {}


def _tables_for(like: Tensor) -> _Tables:
    if like.device not in _tables:
        _tables[like.device] = _Tables(like[:0].float())
    return _tables[like.device]
