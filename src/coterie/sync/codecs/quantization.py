"""Codecs that send every value with fewer bits: 16, 8, 4 or 1.

A block-wise packet holds one scale for each block, followed by one code for each value. The last
block may be shorter. The 4-bit codecs store their scales as bfloat16, which costs a quarter of a
bit per value and changes a level by at most 0.8 %. Vectors are processed in slabs that fit the
cache, and the result does not depend on the size of the slabs.

Shape suffixes: N values of the update, K blocks, B values of a block.
"""

from __future__ import annotations

import abc
import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from coterie.errors import StrategyError
from coterie.sync.codecs.base import (
    Codec,
    as_bytes,
    check_packet_size,
    from_bytes,
    next_to,
    raise_unless_finite,
)
from coterie.sync.transforms import TINY, is_count

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from coterie.types import StepContext

CPU_SLAB = 1 << 19  # values; 2 MB of float32 stay in the cache
GPU_SLAB = 1 << 24  # values: kernel launches cost more than memory
BITS_PER_BYTE = 8  # a slab starts at a whole byte, whatever the width of a code
FP16_MAX = 65504.0
BF16_MAX = 2.0**128 - 2.0**120
INT8_MAX = 127
MAX_INT8_PEAK = 3.4e38  # larger peaks would overflow when they are decoded
DITHER = 2.0**-16  # of a step, for each unit of a random int16
INT4_MAX = 7
INT4_ZERO = 8  # a code is its level plus 8, and so unsigned
SCALE_BYTES = 2  # one bfloat16
MAX_PEAK = 3.37e38  # finite in float32 after the scale is rounded up to a bfloat16
ROUND_UP = 1 + 2**-8  # so that rounding to a bfloat16 never lowers a scale
E3M0_LEVELS = 7  # 2^-6 … 1; the eighth magnitude is zero
MANTISSA_BITS = 23
E3M0_BIAS = 127 - E3M0_LEVELS  # exponent field of float32 for a magnitude of zero
SIGN_BIT = 8  # the highest bit of a code


def slabs(like_N: Tensor, block: int) -> Iterator[slice]:
    """Cut a vector into slabs of whole blocks. The last slab may end with a shorter block.

    >>> import torch
    >>> [part.stop for part in slabs(torch.zeros(1_000_000), 1024)]
    [524288, 1000000]
    """
    num = like_N.numel()
    alignment = math.lcm(block, BITS_PER_BYTE)
    target_size = CPU_SLAB if like_N.device.type == "cpu" else GPU_SLAB
    size = max(1, target_size // alignment) * alignment
    return (slice(start, min(start + size, num)) for start in range(0, num, size))


def pack_codes(codes_N: Tensor, width: int) -> Tensor:
    """Pack N codes of `width` bits (1, 2, 4 or 8), given one per byte, into contiguous bytes.

    Neighbours are joined pair by pair until a byte is full.

    >>> import torch
    >>> pack_codes(torch.tensor([1, 0, 15], dtype=torch.uint8), 4)
    tensor([ 1, 15], dtype=torch.uint8)
    """
    byte_dtype = codes_N[:0].byte().dtype
    pair_dtype = codes_N[:0].short().dtype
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
    """Unpack `num` codes of `width` bits into one byte each.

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
    """Return the largest absolute value of each block, or NaN if the block contains one.

    >>> import torch
    >>> peaks(torch.tensor([[1.0, -3.0], [0.0, 2.0]]))
    tensor([3., 2.])
    """
    return blocks_KB.amax(1).maximum(blocks_KB.amin(1).neg_())


def bfloat16_dtype(like: Tensor) -> torch.dtype:
    """Return `torch.bfloat16` without importing torch.

    >>> import torch
    >>> bfloat16_dtype(torch.zeros(1))
    torch.bfloat16
    """
    return like[:0].bfloat16().dtype


class Blockwise(Codec):
    """The base class of codecs that send one scale for each block and one code for each value.

    >>> from coterie.sync.codecs.quantization import Int8
    >>> isinstance(Int8(), Blockwise)
    True
    """

    block: int

    def __post_init__(self) -> None:
        if not is_count(self.block):
            raise StrategyError(
                f"The block size in {self} must be a positive integer, as in "
                f"{type(self).__name__}(block=1024)."
            )

    def encode(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        num = delta_N.numel()
        block = self._block_size(delta_N.numel())
        packed = as_bytes(delta_N[:0]).new_empty(self.packet_bytes(num))
        header_bytes = self.header_bytes(num)
        scales_K = packed[:header_bytes].view(self._scale_dtype(delta_N))
        codes = packed[header_bytes:]
        scratch = delta_N[:0].float()
        largest = delta_N[:0].float().new_zeros(())
        for slab in slabs(delta_N, block):
            blocks_KB, scratch = as_blocks(delta_N[slab], block, scratch)
            peak_K = self._block_magnitudes(blocks_KB, slab.stop - slab.start)
            largest = largest.maximum(peak_K.amax())
            block_range = slice(slab.start // block, -(-slab.stop // block))
            scale_K1 = scales_K[block_range].copy_(self._scale(peak_K))[:, None].float()
            codes_N = self._quantize(blocks_KB, scale_K1, ctx).flatten()[: slab.stop - slab.start]
            self._write_codes(codes_N, codes, slab)
        raise_unless_finite(math.isfinite(largest), self)
        return packed

    def decode(self, packed: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        num = like_N.numel()
        block = self._block_size(like_N.numel())
        check_packet_size(packed, self.packet_bytes(num))
        packed = next_to(packed, like_N)
        header_bytes = self.header_bytes(num)
        code_bits = self._code_bits()
        scales_K = from_bytes(packed[:header_bytes], self._scale_dtype(like_N)).float()
        out_N = like_N.new_empty(num)
        for slab in slabs(like_N, block):
            size = slab.stop - slab.start
            first_block = slab.start // block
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
        return self.header_bytes(size) + -(-size * self._code_bits() // BITS_PER_BYTE)

    def part(self, packed: Tensor, size: int, where: slice) -> Tensor:
        if self._code_bits() > BITS_PER_BYTE:
            return super().part(packed, size, where)
        num = where.stop - where.start
        part_packet = packed.new_zeros(self.packet_bytes(num))
        for target, first, stop in (
            (0, self.header_bytes(where.start), self.header_bytes(min(where.stop, size))),
            (
                self.header_bytes(num),
                self.header_bytes(size) + where.start * self._code_bits() // BITS_PER_BYTE,
                self.header_bytes(size) - (-where.stop * self._code_bits() // BITS_PER_BYTE),
            ),
        ):
            section = packed[first:stop]
            part_packet[target : target + section.numel()] = section
        return part_packet

    @abc.abstractmethod
    def _code_bits(self) -> int:
        """Return the width of a code in bits: 1, 2, 4 or 8."""

    @abc.abstractmethod
    def _scale(self, peak_K: Tensor) -> Tensor:
        """Return the scale to send for the magnitude of each block."""

    @abc.abstractmethod
    def _quantize(self, blocks_KB: Tensor, scale_K1: Tensor, ctx: StepContext) -> Tensor:
        """Return the code of each value, in any dtype. The blocks may be overwritten."""

    @abc.abstractmethod
    def _dequantize(self, codes_N: Tensor, out_N: Tensor) -> Tensor:
        """Write the level that each code (a byte) stands for into `out_N`, and return that."""

    def _block_magnitudes(self, blocks_KB: Tensor, num: int) -> Tensor:
        """Return the magnitude of each block, given `num` values followed by zeros.

        It must be NaN or infinite if one of the values is.
        """
        return peaks(blocks_KB)

    def _scale_bytes(self) -> int:
        """Return the size of a scale: 4 for a float32, or 2 for a bfloat16."""
        return SCALE_BYTES if self._code_bits() == 4 else 4

    def _scale_dtype(self, like: Tensor) -> torch.dtype:
        return like[:0].float().dtype if self._scale_bytes() == 4 else bfloat16_dtype(like)

    def header_bytes(self, size: int) -> int:
        return self._scale_bytes() * -(-size // self.block)

    def _block_size(self, num: int) -> int:
        return max(1, min(self.block, num))

    def _write_codes(self, codes_N: Tensor, codes: Tensor, slab: slice) -> None:
        """Write a slab's codes to their position in the packet."""
        code_bits = self._code_bits()
        signed_dtype = codes[:0].char().dtype
        if code_bits == BITS_PER_BYTE:
            codes[slab].view(signed_dtype).copy_(codes_N)
        else:
            packed_codes = pack_codes(codes_N.to(signed_dtype), code_bits)
            first_byte = slab.start * code_bits // BITS_PER_BYTE
            codes[first_byte : first_byte + packed_codes.numel()] = packed_codes


def as_blocks(values_N: Tensor, block: int, scratch: Tensor) -> tuple[Tensor, Tensor]:
    """Copy values into float32 blocks of shape (K, B), and return them and their buffer.

    One buffer serves all slabs, because freed memory returns to the system and new memory is slow.
    """
    num = values_N.numel()
    padded_size = -(-num // block) * block
    if scratch.numel() < padded_size:
        scratch = scratch.new_empty(padded_size)
    scratch[:num].copy_(values_N)
    scratch[num:padded_size].zero_()
    return scratch[:padded_size].view(-1, block), scratch


@dataclass(frozen=True, repr=False)
class Fp16(Codec):
    """Send each value as a float16, which halves the size. Values beyond ±65504 saturate.

    Micikevicius et al. 2018, Mixed Precision Training. Values below 3e-8 become zero: wrap it in
    ErrorFeedback where updates are that small.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> delta_N = torch.tensor([1.0, -2.5, 1e6])
    >>> Fp16().decode(Fp16().encode(delta_N, StepContext()), delta_N, StepContext())
    tensor([ 1.0000e+00, -2.5000e+00,  6.5504e+04])
    """

    runs_on_gpu: ClassVar[bool] = True
    pack_ns: ClassVar[float] = 0.6
    unpack_ns: ClassVar[float] = 1.8

    def encode(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        return _cast_to_packet(delta_N, delta_N[:0].half().dtype, FP16_MAX, self)

    def decode(self, packed: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        return _cast_from_packet(packed, like_N[:0].half().dtype, like_N)

    def packet_bytes(self, size: int) -> int:
        return 2 * size

    def bound(self, norm: float | None) -> float | None:
        """Return twice the norm, because a value just above half of the smallest step doubles."""
        return None if norm is None else 2 * norm

    def efficiency(self) -> float:
        """Estimate almost no loss, as OpenDiLoCo (2024) reports for 16-bit updates."""
        return 0.999


@dataclass(frozen=True, repr=False)
class Bf16(Codec):
    """Send each value as a bfloat16, which halves the size and keeps the range of float32.

    Kalamkar et al. 2019, A Study of BFLOAT16 for Deep Learning Training. Only the last
    0.4 % of float32's range saturates. See Stochastic(16) for unbiased rounding.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> delta_N = torch.tensor([1.0, -2.5, 1e-30])
    >>> Bf16().decode(Bf16().encode(delta_N, StepContext()), delta_N, StepContext())
    tensor([ 1.0000e+00, -2.5000e+00,  9.9840e-31])
    """

    runs_on_gpu: ClassVar[bool] = True
    pack_ns: ClassVar[float] = 0.8
    unpack_ns: ClassVar[float] = 1.8

    def encode(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        return _cast_to_packet(delta_N, bfloat16_dtype(delta_N), BF16_MAX, self)

    def decode(self, packed: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        return _cast_from_packet(packed, bfloat16_dtype(like_N), like_N)

    def packet_bytes(self, size: int) -> int:
        return 2 * size

    def bound(self, norm: float | None) -> float | None:
        """Bound the norm, given that a value changes by at most 1/256 of itself."""
        return None if norm is None else norm * (1 + 2**-8)

    def efficiency(self) -> float:
        return 0.999


@dataclass(frozen=True, repr=False)
class Int8(Blockwise):
    """Quantise each value to 8 bits with one scale per block, for about a quarter of the size.

    A packet holds a float32 step for each block, which is 1/127 of its largest value, followed by
    an int8 for each value (Dettmers et al. 2022).

    Args:
        block: The number of values that share a scale.

    Raises:
        StrategyError: If `block` is not a positive integer.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> delta_N = torch.tensor([1.0, 0.5, -0.25, 0.0, 100.0])
    >>> Int8(block=4).decode(Int8(block=4).encode(delta_N, StepContext()), delta_N, StepContext())
    tensor([  1.0000,   0.5039,  -0.2520,   0.0000, 100.0000])
    """

    block: int = 1024
    runs_on_gpu: ClassVar[bool] = True
    pack_ns: ClassVar[float] = 0.8
    unpack_ns: ClassVar[float] = 2.2

    def bound(self, norm: float | None) -> float | None:
        """Bound the norm, given that a value changes by at most 1/254 of its block's largest."""
        return None if norm is None else norm * (1 + math.sqrt(self.block) / (2 * INT8_MAX))

    def efficiency(self) -> float:
        """Estimate almost no loss, as INTELLECT-1 (2024) reports for 8-bit updates."""
        return 0.995

    def _code_bits(self) -> int:
        return 8

    def _scale(self, peak_K: Tensor) -> Tensor:
        return _int8_step(peak_K)

    def _quantize(self, blocks_KB: Tensor, scale_K1: Tensor, ctx: StepContext) -> Tensor:
        return blocks_KB.mul_(scale_K1.reciprocal()).round_()

    def _dequantize(self, codes_N: Tensor, out_N: Tensor) -> Tensor:
        return _dequantize_int8(codes_N, out_N)


@dataclass(frozen=True, repr=False)
class Stochastic(Blockwise):
    """Quantise with unbiased stochastic rounding, as in QSGD (Alistarh et al. 2017).

    Each agent draws its own random numbers, so a mean over many agents is more exact than with
    rounding to the nearest level.

    Args:
        bits: 8 or 4 for the packets of `Int8` and `Int4`, or 16 for bfloat16.
        block: The number of values that share a scale. Four bits need short blocks, as in
            `Stochastic(4, 64)`. It is unused with 16 bits.

    Raises:
        StrategyError: If `bits` is not 4, 8 or 16, or `block` is not a positive integer.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> delta_N = torch.full((10_000,), 0.3)
    >>> delta_N[0] = 7.0  # the step of 4 bits is then about 1
    >>> ctx = StepContext(generator=torch.Generator().manual_seed(0))
    >>> codec = Stochastic(4, block=10_000)
    >>> round(float(codec.decode(codec.encode(delta_N, ctx), delta_N, ctx)[1:].mean()), 1)
    0.3
    """

    bits: int = 8
    block: int = 1024
    pack_ns: ClassVar[float] = 2.3
    unpack_ns: ClassVar[float] = 2.3

    def __post_init__(self) -> None:
        if isinstance(self.bits, bool) or self.bits not in (4, 8, 16):
            raise StrategyError(f"The number of bits in {self} must be 4, 8 or 16.")
        super().__post_init__()

    def encode(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        if self.bits != 16:
            return super().encode(delta_N, ctx)
        packed = as_bytes(delta_N[:0]).new_empty(self.packet_bytes(delta_N.numel()))
        out_N = packed.view(delta_N[:0].short().dtype)
        for slab, slab_N in _clamped_slabs(delta_N, BF16_MAX, self):
            bits_N = slab_N.view(delta_N[:0].int().dtype)
            # The random lower half carries over with a probability equal to the remainder.
            bits_N.add_(_random_int16(slab_N, ctx.generator)).add_(1 << 15)
            out_N[slab].copy_(bits_N.bitwise_right_shift_(16))
        return packed

    def decode(self, packed: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        if self.bits != 16:
            return super().decode(packed, like_N, ctx)
        return _cast_from_packet(packed, bfloat16_dtype(like_N), like_N)

    def packet_bytes(self, size: int) -> int:
        return 2 * size if self.bits == 16 else super().packet_bytes(size)

    def bound(self, norm: float | None) -> float | None:
        """Bound the norm, given that a value changes by less than one step."""
        if norm is None:
            return None
        if self.bits == 16:
            return norm * (1 + 2**-7)
        num_levels = INT8_MAX if self.bits == 8 else INT4_MAX / (1 + 2**-6)  # as Int4.bound
        return norm * (1 + math.sqrt(self.block) / num_levels)

    def efficiency(self) -> float:
        """Estimate slightly less than for rounding to the nearest level, which has less noise."""
        return {16: 0.999, 8: 0.99, 4: 0.95}[self.bits]

    def _code_bits(self) -> int:
        return self.bits

    def _scale(self, peak_K: Tensor) -> Tensor:
        return _int8_step(peak_K) if self.bits == 8 else int4_step(peak_K)

    def _quantize(self, blocks_KB: Tensor, scale_K1: Tensor, ctx: StepContext) -> Tensor:
        max_level, zero_code = (INT8_MAX, 0) if self.bits == 8 else (INT4_MAX, INT4_ZERO)
        dither_KB = _random_int16(blocks_KB.flatten(), ctx.generator).view(blocks_KB.shape).float()
        blocks_KB.mul_(scale_K1.reciprocal()).add_(dither_KB, alpha=DITHER)
        return (
            blocks_KB.add_(0.5 + DITHER / 2).floor_().clamp_(-max_level, max_level).add_(zero_code)
        )

    def _dequantize(self, codes_N: Tensor, out_N: Tensor) -> Tensor:
        return (_dequantize_int8 if self.bits == 8 else dequantize_int4)(codes_N, out_N)


def _int8_step(peak_K: Tensor) -> Tensor:
    # The lower limit avoids 0/0 for a block of zeros, and an infinite reciprocal.
    return peak_K.clamp_max_(MAX_INT8_PEAK).div_(INT8_MAX).clamp_min_(TINY)


def _dequantize_int8(codes_N: Tensor, out_N: Tensor) -> Tensor:
    return out_N.copy_(codes_N.view(codes_N[:0].char().dtype))


def _random_int16(like_N: Tensor, generator: torch.Generator | None) -> Tensor:
    """Draw N uniform int16 values, four from each 64-bit word."""
    words = like_N[:0].long().new_empty(-(-like_N.numel() // 4))
    words.random_(-(2**63), None, generator=generator)
    return words.view(like_N[:0].short().dtype)[: like_N.numel()]


def _clamped_slabs(values_N: Tensor, limit: float, codec: Codec) -> Iterator[tuple[slice, Tensor]]:
    """Yield float32 copies clamped to ±limit, and then raise TrainingError for NaN and infinity."""
    largest = values_N[:0].float().new_zeros(1)
    for slab in slabs(values_N, 1):
        slab_N = values_N[slab].to(largest.dtype, copy=True)
        largest = largest.maximum(peaks(slab_N[None]))
        yield slab, slab_N.clamp_(-limit, limit)
    raise_unless_finite(math.isfinite(largest), codec)


def _cast_to_packet(values_N: Tensor, dtype: torch.dtype, largest: float, codec: Codec) -> Tensor:
    """Cast a vector to `dtype` and return its bytes. Values beyond `largest` saturate."""
    out_N = values_N.new_empty(values_N.numel(), dtype=dtype)
    for slab, slab_N in _clamped_slabs(values_N, largest, codec):
        out_N[slab].copy_(slab_N)
    return as_bytes(out_N)


def _cast_from_packet(packed: Tensor, dtype: torch.dtype, like_N: Tensor) -> Tensor:
    """Return the values in a packet, in the dtype of `like_N`."""
    size = like_N[:0].to(dtype).element_size()
    check_packet_size(packed, size * like_N.numel())
    packed, out_N = next_to(packed, like_N), like_N.new_empty(like_N.numel())
    for slab in slabs(like_N, 1):
        out_N[slab].copy_(from_bytes(packed[size * slab.start : size * slab.stop], dtype))
    return out_N


@dataclass(frozen=True, repr=False)
class Int4(Blockwise):
    """Quantise each value to 4 bits with one scale per block, for about an eighth of the size.

    The levels are linear, in steps of 1/7 of the block's largest value (Dettmers and Zettlemoyer
    2023). Wrap it in `ErrorFeedback`.

    Args:
        block: The number of values that share a scale.

    Raises:
        StrategyError: If `block` is not a positive integer.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> delta_N = torch.tensor([7.0, 2.2, -1.1, 0.0])
    >>> codec = Int4(block=4)
    >>> codec.decode(codec.encode(delta_N, StepContext()), delta_N, StepContext()).round(decimals=1)
    tensor([ 7.,  2., -1.,  0.])
    """

    block: int = 64
    pack_ns: ClassVar[float] = 1.4
    unpack_ns: ClassVar[float] = 2.3

    def bound(self, norm: float | None) -> float | None:
        """Bound the norm, given that a value changes by at most half a step."""
        if norm is None:
            return None
        return norm * (1 + (1 + 2**-6) * math.sqrt(self.block) / (2 * INT4_MAX))

    def efficiency(self) -> float:
        return 0.99

    def _code_bits(self) -> int:
        return 4

    def _scale(self, peak_K: Tensor) -> Tensor:
        return int4_step(peak_K)

    def _quantize(self, blocks_KB: Tensor, scale_K1: Tensor, ctx: StepContext) -> Tensor:
        return blocks_KB.mul_(scale_K1.reciprocal()).round_().add_(INT4_ZERO)

    def _dequantize(self, codes_N: Tensor, out_N: Tensor) -> Tensor:
        return dequantize_int4(codes_N, out_N)


@dataclass(frozen=True, repr=False)
class E3M0(Blockwise):
    """Send each value as a 4-bit float, as in Streaming DiLoCo (Douillard et al. 2025).

    A value becomes a sign and the nearest power of two between 2^-6 and 1 times its block's largest
    value. Smaller values become zero. `Int4` is more exact for large values, and this codec for
    small ones.

    Args:
        block: The number of values that share a scale.

    Raises:
        StrategyError: If `block` is not a positive integer.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> delta_N = torch.tensor([1.0, 0.3, -0.02, 0.001])
    >>> codec = E3M0(block=4)
    >>> codec.decode(codec.encode(delta_N, StepContext()), delta_N, StepContext()).round(decimals=3)
    tensor([ 1.0000,  0.2500, -0.0160,  0.0000])
    """

    block: int = 64
    pack_ns: ClassVar[float] = 1.7
    unpack_ns: ClassVar[float] = 2.5

    def bound(self, norm: float | None) -> float | None:
        """Bound the norm, given that rounding to a power of two adds at most a third."""
        return None if norm is None else norm * 4 / 3

    def efficiency(self) -> float:
        """Estimate little loss, as Streaming DiLoCo (2025) reports for 4-bit updates."""
        return 0.985

    def _code_bits(self) -> int:
        return 4

    def _scale(self, peak_K: Tensor) -> Tensor:
        return peak_K.mul_(ROUND_UP).clamp_(TINY, MAX_PEAK)

    def _quantize(self, blocks_KB: Tensor, scale_K1: Tensor, ctx: StepContext) -> Tensor:
        bits_KB = blocks_KB.div_(scale_K1).view(blocks_KB[:0].int().dtype)
        sign_KB = (bits_KB >> 28).bitwise_and_(SIGN_BIT)
        # After adding half a mantissa, the exponent is that of the nearest power of two.
        half_mantissa = 1 << (MANTISSA_BITS - 1)
        bits_KB.bitwise_and_(0x7FFFFFFF).add_(half_mantissa).bitwise_right_shift_(MANTISSA_BITS)
        return bits_KB.sub_(E3M0_BIAS).clamp_min_(0).bitwise_or_(sign_KB)

    def _dequantize(self, codes_N: Tensor, out_N: Tensor) -> Tensor:
        sign_N = codes_N.int()
        bits_N = sign_N.bitwise_and(SIGN_BIT - 1).bitwise_left_shift_(MANTISSA_BITS)
        bits_N.bitwise_or_(sign_N.bitwise_and_(SIGN_BIT).bitwise_left_shift_(28))
        # An exponent field of zero is the number zero; other magnitudes start above it.
        return out_N.copy_(bits_N.view(codes_N[:0].float().dtype).mul_(2.0**E3M0_BIAS))


def int4_step(peak_K: Tensor) -> Tensor:
    """Return the step of each block's 4-bit codes, before it is rounded to a bfloat16.

    >>> import torch
    >>> float(int4_step(torch.tensor([7.0])).bfloat16())
    1.0
    """
    return peak_K.clamp_max_(MAX_PEAK / ROUND_UP).mul_(ROUND_UP / INT4_MAX).clamp_min_(TINY)


def dequantize_int4(codes_N: Tensor, out_N: Tensor) -> Tensor:
    """Write the levels −7 to 7 of 4-bit codes to `out_N`, and return it.

    >>> import torch
    >>> dequantize_int4(torch.tensor([1, 8, 15], dtype=torch.uint8), torch.zeros(3))
    tensor([-7.,  0.,  7.])
    """
    return out_N.copy_(codes_N.view(codes_N[:0].char().dtype).sub(INT4_ZERO))


@dataclass(frozen=True, repr=False)
class Sign(Blockwise):
    """Send only the sign of each value, as in 1-bit SGD and signSGD (Seide et al. 2014).

    A value decodes to its sign times the mean absolute value of its block. Zero counts as positive,
    but a block of zeros stays zero. Wrap it in `ErrorFeedback`, without which it does not converge
    in general (Karimireddy et al. 2019).

    Args:
        block: The number of values that share a scale.

    Raises:
        StrategyError: If `block` is not a positive integer.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> delta_N = torch.tensor([1.0, -3.0, 2.0, 0.0, 0.0])
    >>> Sign(block=4).decode(Sign(block=4).encode(delta_N, StepContext()), delta_N, StepContext())
    tensor([ 1.5000, -1.5000,  1.5000,  1.5000,  0.0000])
    """

    block: int = 1024
    pack_ns: ClassVar[float] = 1.6
    unpack_ns: ClassVar[float] = 2.1

    def bound(self, norm: float | None) -> float | None:
        """Return `norm`, because replacing values by their mean magnitude never raises the norm."""
        return norm

    def efficiency(self) -> float:
        """Estimate some loss, since 1-bit Adam (2021) needs an uncompressed warm-up."""
        return 0.9

    def _code_bits(self) -> int:
        return 1

    def _block_magnitudes(self, blocks_KB: Tensor, num: int) -> Tensor:
        block = blocks_KB.shape[1]
        mean_K = blocks_KB.abs().div_(block).sum(1)  # divided first: a sum may overflow
        mean_K[-1:].mul_(block / (num - (mean_K.numel() - 1) * block))
        return mean_K

    def _scale(self, peak_K: Tensor) -> Tensor:
        return peak_K

    def _quantize(self, blocks_KB: Tensor, scale_K1: Tensor, ctx: StepContext) -> Tensor:
        return blocks_KB.ge(0)

    def _dequantize(self, codes_N: Tensor, out_N: Tensor) -> Tensor:
        return out_N.copy_(codes_N).mul_(2).sub_(1)
