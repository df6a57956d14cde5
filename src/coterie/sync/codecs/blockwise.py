"""The common part of block-wise codecs: one scale for each block, one code for each value.

A packet is the scales, then the codes of a few bits each; the last block may be shorter. A vector
is processed in slabs that fit the cache, so that main memory is read once and written once; the
result does not depend on their size.
Legend of shape suffixes: N values of the update, K blocks, B values of a block.
"""

from __future__ import annotations

import abc
import math
from collections.abc import Iterator
from typing import TYPE_CHECKING

from coterie.errors import StrategyError
from coterie.sync.codecs.base import (
    Codec,
    as_bytes,
    check_packet_size,
    from_bytes,
    raise_unless_finite,
)
from coterie.sync.transforms import is_count

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from coterie.types import StepContext

CPU_SLAB = 1 << 19  # values: 2 MB of float32 stay in cache, and calls cost little beside them
GPU_SLAB = 1 << 24  # values: kernel launches cost more than memory
BITS_PER_BYTE = 8  # a slab starts at a whole byte, whatever the width of a code


def slabs(like_N: Tensor, block: int) -> Iterator[slice]:
    """Cut a vector into slabs of whole blocks; the last may end in a shorter one.

    >>> import torch
    >>> [part.stop for part in slabs(torch.zeros(1_000_000), 1024)]
    [524288, 1000000]
    """
    num, alignment = like_N.numel(), math.lcm(block, BITS_PER_BYTE)
    target_size = CPU_SLAB if like_N.device.type == "cpu" else GPU_SLAB
    size = max(1, target_size // alignment) * alignment
    return (slice(start, min(start + size, num)) for start in range(0, num, size))


def pack_codes(codes_N: Tensor, width: int) -> Tensor:
    """Pack N bytes that hold codes of `width` bits (1, 2, 4 or 8): ceil(N · width / 8) bytes.

    Neighbours are joined pair by pair until a byte is full.

    >>> import torch
    >>> pack_codes(torch.tensor([1, 0, 15], dtype=torch.uint8), 4)
    tensor([ 1, 15], dtype=torch.uint8)
    """
    byte_dtype, pair_dtype = codes_N[:0].byte().dtype, codes_N[:0].short().dtype
    codes_N = codes_N.view(byte_dtype)
    padded_size = -(-codes_N.numel() * width // BITS_PER_BYTE) * BITS_PER_BYTE // width
    if padded_size > codes_N.numel():
        padded = codes_N.new_zeros(padded_size)
        padded[: codes_N.numel()] = codes_N
        codes_N = padded
    while width < BITS_PER_BYTE:
        pairs = codes_N.view(pair_dtype)
        codes_N = (pairs >> (BITS_PER_BYTE - width)).bitwise_or_(pairs).byte()
        width *= 2
    return codes_N


def unpack_codes(packed: Tensor, width: int, num: int) -> Tensor:
    """The N = `num` codes of `width` bits that `pack_codes` packed, one in each byte.

    >>> import torch
    >>> unpack_codes(pack_codes(torch.tensor([1, 0, 1], dtype=torch.uint8), 1), 1, 3)
    tensor([1, 0, 1], dtype=torch.uint8)
    """
    byte_dtype = packed.dtype
    current_width = BITS_PER_BYTE
    while current_width > width:
        current_width //= 2
        pairs = packed.short()
        mask = 0x0101 * ((1 << current_width) - 1)
        packed = (
            (pairs << (BITS_PER_BYTE - current_width))
            .bitwise_or_(pairs)
            .bitwise_and_(mask)
            .view(byte_dtype)
        )
    return packed[:num]


def peaks(blocks_KB: Tensor) -> Tensor:
    """The largest absolute value of each block, (K,); NaN where there is one.

    >>> import torch
    >>> peaks(torch.tensor([[1.0, -3.0], [0.0, 2.0]]))
    tensor([3., 2.])
    """
    return blocks_KB.amax(1).maximum(blocks_KB.amin(1).neg_())


def bfloat16_dtype(like: Tensor) -> torch.dtype:
    """The dtype bfloat16, taken from a tensor.

    >>> import torch
    >>> bfloat16_dtype(torch.zeros(1))
    torch.bfloat16
    """
    return like[:0].bfloat16().dtype


class Blockwise(Codec):
    """A codec of one scale for each block and one code for each value; a value is level · scale.

    >>> from coterie.sync.codecs.eight_and_sixteen_bit import Int8
    >>> isinstance(Int8(), Blockwise)
    True
    """

    block: int

    def __post_init__(self) -> None:
        if not is_count(self.block):
            raise StrategyError(
                f"expected blocks of at least one value, found {self}; "
                f"write for example {type(self).__name__}(block=1024)"
            )

    def encode(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        """The packet of K scales and N codes."""
        num, block = delta_N.numel(), self._block_size(delta_N.numel())
        packed = as_bytes(delta_N[:0]).new_empty(self.packet_bytes(num))
        header_bytes = self._header_bytes(num)
        scales_K, codes = (
            packed[:header_bytes].view(self._scale_dtype(delta_N)),
            packed[header_bytes:],
        )
        scratch = delta_N[:0].float()
        for slab in slabs(delta_N, block):
            blocks_KB, scratch = _as_blocks(delta_N[slab], block, scratch)
            peak_K = self._block_magnitudes(blocks_KB, slab.stop - slab.start)
            raise_unless_finite(bool(peak_K.isfinite().all()), self)
            block_range = slice(slab.start // block, -(-slab.stop // block))
            scale_K1 = scales_K[block_range].copy_(self._scale(peak_K))[:, None].float()
            codes_N = self._quantize(blocks_KB, scale_K1, ctx).flatten()[: slab.stop - slab.start]
            self._write_codes(codes_N, codes, slab)
        return packed

    def decode(self, packed: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        """Each code's level times its block's scale."""
        num, block = like_N.numel(), self._block_size(like_N.numel())
        check_packet_size(packed, self.packet_bytes(num))
        header_bytes, code_bits = self._header_bytes(num), self._code_bits()
        scales_K = from_bytes(packed[:header_bytes], self._scale_dtype(like_N)).float()
        out_N = like_N.new_empty(num)
        for slab in slabs(like_N, block):
            size, first_block = slab.stop - slab.start, slab.start // block
            codes = packed[header_bytes + slab.start * code_bits // BITS_PER_BYTE :]
            codes_N = unpack_codes(codes[: -(-size * code_bits // BITS_PER_BYTE)], code_bits, size)
            values_N = self._dequantize(codes_N, out_N[slab])
            num_whole_blocks = size // block
            blocks_KB = values_N[: num_whole_blocks * block].view(num_whole_blocks, block)
            blocks_KB.mul_(scales_K[first_block : first_block + num_whole_blocks, None])
            values_N[num_whole_blocks * block :].mul_(
                scales_K[first_block + num_whole_blocks : first_block + num_whole_blocks + 1]
            )
        return out_N

    def packet_bytes(self, size: int) -> int:
        """The codes, in whole bytes, and one scale for each block."""
        return self._header_bytes(size) + -(-size * self._code_bits() // BITS_PER_BYTE)

    def part(self, packed: Tensor, size: int, where: slice) -> Tensor:
        """The scales and the codes of some blocks, which decode to the very same values."""
        if self._code_bits() > BITS_PER_BYTE:
            return super().part(packed, size, where)
        num = where.stop - where.start
        part_packet = packed.new_zeros(self.packet_bytes(num))
        for target, first, stop in (
            (0, self._header_bytes(where.start), self._header_bytes(min(where.stop, size))),
            (
                self._header_bytes(num),
                self._header_bytes(size) + where.start * self._code_bits() // BITS_PER_BYTE,
                self._header_bytes(size) - (-where.stop * self._code_bits() // BITS_PER_BYTE),
            ),
        ):
            section = packed[first:stop]
            part_packet[target : target + section.numel()] = section
        return part_packet

    @abc.abstractmethod
    def _code_bits(self) -> int:
        """Bits of a code: 1, 2, 4 or 8."""

    @abc.abstractmethod
    def _scale(self, peak_K: Tensor) -> Tensor:
        """The scale to send, given the magnitude of each block."""

    @abc.abstractmethod
    def _quantize(self, blocks_KB: Tensor, scale_K1: Tensor, ctx: StepContext) -> Tensor:
        """The code of each value, in any dtype; may write to the blocks."""

    @abc.abstractmethod
    def _dequantize(self, codes_N: Tensor, out_N: Tensor) -> Tensor:
        """Write the level that each code (a byte) stands for into `out_N`, and return that."""

    def _block_magnitudes(self, blocks_KB: Tensor, num: int) -> Tensor:
        """The magnitude of each block, (K,), of `num` values followed by zeros.

        It must be NaN or infinite if a value is.
        """
        return peaks(blocks_KB)

    def _scale_bytes(self) -> int:
        """Bytes of a scale: 4 for a float32, 2 for a bfloat16."""
        return 4

    def _scale_dtype(self, like: Tensor) -> torch.dtype:
        return like[:0].float().dtype if self._scale_bytes() == 4 else bfloat16_dtype(like)

    def _header_bytes(self, size: int) -> int:
        """Bytes of all scales."""
        return self._scale_bytes() * -(-size // self.block)

    def _block_size(self, num: int) -> int:
        """Values of a block, no more than there are."""
        return max(1, min(self.block, num))

    def _write_codes(self, codes_N: Tensor, codes: Tensor, slab: slice) -> None:
        """Write a slab's codes to their position in the packet."""
        code_bits, signed_dtype = self._code_bits(), codes[:0].char().dtype
        if code_bits == BITS_PER_BYTE:
            codes[slab].view(signed_dtype).copy_(codes_N)
        else:
            packed_codes = pack_codes(codes_N.to(signed_dtype), code_bits)
            first_byte = slab.start * code_bits // BITS_PER_BYTE
            codes[first_byte : first_byte + packed_codes.numel()] = packed_codes


def _as_blocks(values_N: Tensor, block: int, scratch: Tensor) -> tuple[Tensor, Tensor]:
    """A float32 copy of the values, padded with zeros to (K, B), and the buffer that holds it.

    One buffer serves all slabs, because freed memory returns to the system and new memory is slow.
    """
    num = values_N.numel()
    padded_size = -(-num // block) * block
    if scratch.numel() < padded_size:
        scratch = scratch.new_empty(padded_size)
    scratch[:num].copy_(values_N)
    scratch[num:padded_size].zero_()
    return scratch[:padded_size].view(-1, block), scratch
