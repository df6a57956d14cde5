"""Codecs that send only some of the values.

Legend of shape suffixes: N values of the update, K of them that are sent (of each chunk, where
there are C chunks of V values), G groups of them that share a magnitude, P bytes.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from coterie.errors import StrategyError, TrainingError
from coterie.sync.codecs.base import (
    VALUE_PASS_NS,
    Codec,
    Sketch,
    all_finite,
    as_bytes,
    check_packet_size,
    concatenate,
    from_bytes,
    raise_unless_finite,
)
from coterie.sync.collective_ops import AllReduce, Collective
from coterie.sync.transforms import Memory, is_count, is_number
from coterie.types import BYTES_PER_VALUE

if TYPE_CHECKING:
    from torch import Tensor

    from coterie.types import Layout, StepContext

MAX_INDEXABLE_VALUES = 2**31  # by an int32
COST_PER_HALVING = 0.12  # prior; see `_sparse_efficiency`
BLOCK = 8  # values whose maximum is checked before they are
SLAB = 2**18  # values that stay in the cache while they are read again
MAXIMA_PER_VALUE = 3  # maxima that set the threshold, for each value wanted
WORD_BYTES = 4  # a code spans at most these
MAX_BITS = 25  # of a code, which may start at any bit of the first byte


@dataclass(frozen=True, repr=False)
class TopK(Codec):
    """Send the share `density` of the values that is largest in magnitude, as exact float32.

    Aji & Heafield 2017, Sparse Communication; Stich et al. 2018, Sparsified SGD with Memory. A
    packet is int32 indices, then their values: eight bytes for each value sent. Of equal values
    that of lower index is sent. The rest is lost: wrap it in ErrorFeedback.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> codec, delta_N = TopK(0.5), torch.tensor([1.0, -3.0, 0.5, 2.0])
    >>> codec.decode(codec.encode(delta_N, StepContext()), delta_N, StepContext())
    tensor([ 0., -3.,  0.,  2.])
    """

    density: float = 0.01
    divisible: ClassVar[bool] = False
    pack_ns: ClassVar[float] = 2.2
    unpack_ns: ClassVar[float] = 1.9

    def __post_init__(self) -> None:
        _check_density(self.density, self)

    def encode(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        """The packet of K indices and K values."""
        size = delta_N.numel()
        if size > MAX_INDEXABLE_VALUES:
            raise TrainingError(
                f"expected at most {MAX_INDEXABLE_VALUES} values for {self}, found {size}; "
                "use ChunkTopK, whose indices are relative to a chunk"
            )
        values_N, num = delta_N.float(), _num_kept(self.density, size)
        packed = as_bytes(values_N[:0]).new_empty(self.packet_bytes(size))
        if num:
            peaks = block_peaks(values_N)
            raise_unless_finite(all(math.isfinite(peak_B.amax()) for peak_B in peaks), self)
            index_K = largest_indices(values_N, peaks, num)
            packed[: BYTES_PER_VALUE * num] = as_bytes(index_K.int())
            packed[BYTES_PER_VALUE * num :] = as_bytes(values_N.index_select(0, index_K))
        return packed

    def decode(self, packed: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        """The sent values at their indices, zeros elsewhere."""
        check_packet_size(packed, self.packet_bytes(like_N.numel()))
        index_bytes = packed.numel() // 2
        index_K = from_bytes(packed[:index_bytes], like_N[:0].int().dtype).long()
        values_K = from_bytes(packed[index_bytes:], like_N[:0].float().dtype)
        return _scatter_values(values_K, index_K, like_N)

    def packet_bytes(self, size: int) -> int:
        """Eight bytes for each of the ⌈density · size⌉ values sent."""
        return 2 * BYTES_PER_VALUE * _num_kept(self.density, size)

    def efficiency(self) -> float:
        """Prior: see `_sparse_efficiency`."""
        return _sparse_efficiency(self.density)


@dataclass(frozen=True, repr=False)
class ChunkTopK(Codec):
    """Send the `k` largest of each `chunk` values, by index, sign and rank: 0.26 bit a parameter.

    Sarfi et al. 2025, SparseLoCo, with another encoding than its 2-bit values: indices are sent in
    order of falling magnitude, so that ranks need no bits, and the ranks 1, 2, 3–4, 5–8, 9–16 …
    share a float32, the mean magnitude of their group. The rest is lost: wrap it in ErrorFeedback.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> codec, delta_N = ChunkTopK(4, 2), torch.tensor([1.0, -3.0, 0.5, 2.0, 0.1])
    >>> codec.decode(codec.encode(delta_N, StepContext()), delta_N, StepContext())
    tensor([ 0.0000, -3.0000,  0.0000,  2.0000,  0.1000])
    """

    chunk: int = 4096
    k: int = 64
    divisible: ClassVar[bool] = False
    pack_ns: ClassVar[float] = 7.8
    unpack_ns: ClassVar[float] = 4.3

    def __post_init__(self) -> None:
        if not (is_count(self.chunk) and is_count(self.k) and self.k <= self.chunk):
            raise StrategyError(
                f"expected k of at least one, and no more than the values of a chunk, "
                f"found {self}; write for example ChunkTopK(4096, 64)"
            )
        if self._code_bits() > MAX_BITS:
            raise StrategyError(
                f"expected chunks of at most {1 << MAX_BITS - 1} values, found {self}; "
                "write for example ChunkTopK(4096, 64)"
            )

    def encode(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        """One row of bytes for each chunk: G magnitudes, then K indices with their signs."""
        values_N = delta_N.float()
        packed = as_bytes(values_N[:0]).new_empty(self.packet_bytes(values_N.numel()))
        start = 0
        for where, num_rows, num_kept in self._chunk_ranges(values_N.numel()):
            rows_CP = self._encode_chunks(values_N[where].view(num_rows, -1), num_kept)
            packed[start : start + rows_CP.numel()] = rows_CP.flatten()
            start += rows_CP.numel()
        return packed

    def decode(self, packed: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        """The group's magnitude with the sent signs at the sent indices, zeros elsewhere."""
        check_packet_size(packed, self.packet_bytes(like_N.numel()))
        decoded_N = like_N.new_zeros(like_N.shape)
        start = 0
        for where, num_rows, num_kept in self._chunk_ranges(like_N.numel()):
            stop = start + num_rows * self._row_bytes(num_kept)
            rows_CP = packed[start:stop].view(num_rows, -1)
            decoded_N[where] = self._decode_chunks(rows_CP, num_kept, decoded_N[where])
            start = stop
        return decoded_N

    def packet_bytes(self, size: int) -> int:
        """For each chunk four bytes a group, then all indices and signs in whole bytes."""
        return sum(
            num_rows * self._row_bytes(num_kept)
            for _, num_rows, num_kept in self._chunk_ranges(size)
        )

    def efficiency(self) -> float:
        """Prior: see `_sparse_efficiency`."""
        return _sparse_efficiency(self.k / self.chunk)

    def _chunk_ranges(self, size: int) -> Iterator[tuple[slice, int, int]]:
        """Slice, number of chunks and values kept of each: whole chunks, then a shorter one."""
        size_of_whole_chunks = size - size % self.chunk
        if size_of_whole_chunks:
            yield slice(0, size_of_whole_chunks), size_of_whole_chunks // self.chunk, self.k
        if size_of_whole_chunks < size:
            yield slice(size_of_whole_chunks, size), 1, min(self.k, size - size_of_whole_chunks)

    def _code_bits(self) -> int:
        return (self.chunk - 1).bit_length() + 1  # an index in the chunk, and a sign

    def _row_bytes(self, num_kept: int) -> int:
        groups = len(list(_rank_groups(num_kept)))
        return BYTES_PER_VALUE * groups + -(-num_kept * self._code_bits() // 8)

    def _encode_chunks(self, values_CV: Tensor, num_kept: int) -> Tensor:
        """The rows of bytes of some chunks of one length."""
        largest = values_CV.abs().topk(num_kept)  # sorted by magnitude: the order gives the ranks
        negative_CK = values_CV.gather(1, largest.indices) < 0
        codes_CK = (largest.indices * 2 + negative_CK).int()
        groups = list(_rank_groups(num_kept))
        magnitude_CG = values_CV.new_empty((len(values_CV), len(groups)))
        for i, group in enumerate(groups):
            magnitude_CG[:, i] = largest.values[:, group].double().mean(1)  # float32 sums overflow
        raise_unless_finite(bool(magnitude_CG.isfinite().all()), self)
        codes_CP = pack_bits(codes_CK, self._code_bits())
        rows_CP = codes_CP.new_empty((len(values_CV), self._row_bytes(num_kept)))
        rows_CP[:, : BYTES_PER_VALUE * len(groups)] = as_bytes(magnitude_CG)
        rows_CP[:, BYTES_PER_VALUE * len(groups) :] = codes_CP
        return rows_CP

    def _decode_chunks(self, rows_CP: Tensor, num_kept: int, like_N: Tensor) -> Tensor:
        """The values of some chunks of one length, as a flat vector."""
        groups = list(_rank_groups(num_kept))
        magnitude_bytes = BYTES_PER_VALUE * len(groups)
        magnitudes = from_bytes(rows_CP[:, :magnitude_bytes].flatten(), like_N[:0].float().dtype)
        magnitude_CG = magnitudes.view(len(rows_CP), -1)
        codes_CK = unpack_bits(rows_CP[:, magnitude_bytes:], self._code_bits(), num_kept)
        values_CK = magnitude_CG.new_empty(codes_CK.shape)
        for i, group in enumerate(groups):
            values_CK[:, group] = magnitude_CG[:, i : i + 1]
        values_CK.mul_(1 - 2 * (codes_CK & 1))
        start_C = arange_like(codes_CK, len(rows_CP)) * self.chunk
        index_CK = (codes_CK >> 1) + start_C[:, None]
        return _scatter_values(values_CK.flatten(), index_CK.flatten(), like_N)


@dataclass(frozen=True, repr=False)
class RandomK(Sketch):
    """Average a random share `density` of the values, the same on all members: no indices are sent.

    Stich et al. 2018, Sparsified SGD with Memory; without the factor 1 / density, since the rest is
    meant for ErrorFeedback around it. The round number determines the values: the indices are
    (a·i + b) mod N, with a coprime to N, so that over the rounds all are equally likely.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> sketch, delta_N = RandomK(0.5), torch.tensor([1.0, 2.0, 3.0, 4.0])
    >>> values_K = sketch.select(delta_N, StepContext(round=3))
    >>> sketch.scatter(values_K, delta_N, StepContext(round=3))
    tensor([1., 2., 0., 0.])
    """

    density: float = 0.01

    def __post_init__(self) -> None:
        _check_density(self.density, self)

    def synchronize(
        self, own_N: Tensor, share: float, memory: Memory, layout: Layout, ctx: StepContext
    ) -> Collective[tuple[Tensor, Memory]]:
        """One `AllReduce` of the drawn values; the others of the result are zero."""
        raise_unless_finite(all_finite(own_N), self)
        values_K = yield AllReduce(self.select(own_N, ctx) * share)
        return self.scatter(values_K, own_N, ctx), memory

    def select(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        """The values of this round, of shape (K,), as a new vector."""
        return delta_N.index_select(0, self._round_indices(delta_N, ctx))

    def scatter(self, values_K: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        """The values of this round at their indices, zeros elsewhere, as a new vector."""
        return _scatter_values(values_K, self._round_indices(like_N, ctx), like_N)

    def num_bytes(self, layout: Layout) -> int:
        """Four bytes for each of the ⌈density · N⌉ values."""
        return BYTES_PER_VALUE * _num_kept(self.density, layout.size)

    def codec_time_ns(self) -> tuple[float, float]:
        """Few values are read; the others are set to zero."""
        return self.density * VALUE_PASS_NS, VALUE_PASS_NS

    def efficiency(self) -> float:
        """Prior: as the largest values of half the density, since random ones hold less."""
        return _sparse_efficiency(self.density / 2)

    def _round_indices(self, like_N: Tensor, ctx: StepContext) -> Tensor:
        size = like_N.numel()
        num = _num_kept(self.density, size)
        step, start = _draw_stride(size, num, ctx.round)
        return arange_like(like_N[:0].long(), num).mul_(step).add_(start).remainder_(max(1, size))


def _check_density(density: object, codec: Codec | Sketch) -> None:
    if not (is_number(density) and 0 < density <= 1):  # type: ignore[operator]
        raise StrategyError(
            f"expected a density above 0 and at most 1, found {codec}; "
            f"write for example {type(codec).__name__}(0.01)"
        )


def _sparse_efficiency(density: float) -> float:
    """Prior: 1 / (1 + 0.12·log2(1/density)).

    With feedback, 0.1 % of the values lost nothing in long runs (Lin et al. 2018, Deep Gradient
    Compression). In runs of 100 to 400 steps, 1.6 % took 1.2 to 2.1 times the steps of dense
    updates (docs/benchmarks.md).
    """
    return 1 / (1 + COST_PER_HALVING * math.log2(1 / density))


def _num_kept(density: float, size: int) -> int:
    """⌈density · size⌉ without rounding errors of the product; at least one, if there is any."""
    return min(size, max(1, math.ceil(round(density * size, 6))))


def _draw_stride(size: int, num: int, round_: int) -> tuple[int, int]:
    """The step and start of a round, equal on all machines and Python versions."""
    digest = hashlib.sha256(f"{size} {round_}".encode()).digest()
    # num · step must fit in an int64.
    step = 1 + int.from_bytes(digest[:16], "big") % max(1, min(size, 2**62 // max(1, num)))
    while math.gcd(step, size) > 1:
        step -= 1  # ends at one
    return step, int.from_bytes(digest[16:], "big") % max(1, size)


def _scatter_values(values_K: Tensor, index_K: Tensor, like_N: Tensor) -> Tensor:
    """A new vector with these values at these indices and zeros elsewhere."""
    if index_K.numel() and not 0 <= int(index_K.amin()) <= int(index_K.amax()) < like_N.numel():
        raise TrainingError(
            f"expected indices below {like_N.numel()} in a packet, found {int(index_K.amin())} to "
            f"{int(index_K.amax())}; members must have the same model and strategy"
        )
    return like_N.new_zeros(like_N.shape).index_copy_(0, index_K, values_K.to(like_N))


def _rank_groups(num: int) -> Iterator[slice]:
    """Ranks that share a magnitude: 1, 2, 3–4, 5–8, 9–16 … up to `num`."""
    start, stop = 0, 1
    while start < num:
        yield slice(start, min(stop, num))
        start, stop = stop, 2 * stop


def _slabs(values_N: Tensor) -> Iterator[tuple[int, Tensor]]:
    """The vector in slabs (R, B) that fit the cache, each with its first index."""
    size = values_N.numel()
    step = SLAB if values_N.device.type == "cpu" else max(BLOCK, size - size % BLOCK)
    even = size - size % BLOCK
    for start in range(0, even, step):
        yield start, values_N[start : min(start + step, even)].view(BLOCK, -1)
    if even < size:
        yield even, values_N[even:].view(1, -1)


def block_peaks(values_N: Tensor) -> list[Tensor]:
    """The largest magnitude of each block, slab by slab; NaN where a block holds one.

    >>> import torch
    >>> block_peaks(torch.tensor([1.0, -3.0]))
    [tensor([1., 3.])]
    """
    # Two reductions that read the slab twice are faster than one over stored magnitudes.
    return [slab_RB.amax(0).maximum(slab_RB.amin(0).neg_()) for _, slab_RB in _slabs(values_N)]


def largest_indices(values_N: Tensor, peaks: list[Tensor], num: int) -> Tensor:
    """The indices of the `num` largest magnitudes, of shape (K,); of equal ones the lowest.

    >>> import torch
    >>> values_N = torch.tensor([1.0, -3.0, 3.0, 2.0])
    >>> largest_indices(values_N, block_peaks(values_N), 2)
    tensor([1, 2])
    """
    floor = _magnitude_floor(concatenate(peaks, values_N), num)
    indices = _indices_above(values_N, peaks, floor)
    if indices.numel() < num:  # at least `num` reach the floor: the others equal it
        return concatenate(
            [indices, _indices_equal_to(values_N, floor, num - indices.numel())], indices
        )
    magnitude = values_N.index_select(0, indices).abs_()
    kth_magnitude = magnitude.kthvalue(indices.numel() - num + 1).values
    larger = indices[magnitude > kth_magnitude]
    return concatenate(
        [larger, indices[magnitude == kth_magnitude][: num - larger.numel()]], indices
    )


def _magnitude_floor(peak_B: Tensor, num: int) -> Tensor:
    """A high magnitude that at least `num` values reach.

    The `num`-th largest maximum of disjoint groups of values is one, however values are spread.
    Maxima are combined first, because selecting among few is faster.
    """
    if peak_B.numel() < num:
        return peak_B.new_zeros(()) - 1  # fewer blocks than values wanted: consider all values
    num_folds = max(1, peak_B.numel() // (MAXIMA_PER_VALUE * num))
    folded = peak_B[: peak_B.numel() // num_folds * num_folds].view(num_folds, -1).amax(0)
    return folded.kthvalue(folded.numel() - num + 1).values


def _indices_above(values_N: Tensor, peaks: list[Tensor], floor: Tensor) -> Tensor:
    """The indices of magnitudes above the floor, in rising order."""
    found = [peaks[0][:0].long()]
    for (start, slab_RB), peak_B in zip(_slabs(values_N), peaks, strict=True):
        candidates = (peak_B > floor).nonzero().flatten()
        row, column = (slab_RB.index_select(1, candidates).abs_() > floor).nonzero().unbind(1)
        found.append(
            candidates.index_select(0, column).add_(row, alpha=slab_RB.shape[1]).add_(start)
        )
    return concatenate(found, found[0])


def _indices_equal_to(values_N: Tensor, floor: Tensor, num: int) -> Tensor:
    """The first `num` indices of magnitudes equal to the floor, in rising order."""
    found = [values_N[:0].long()]
    for start, slab_RB in _slabs(values_N):
        missing = num - sum(part.numel() for part in found)
        if missing <= 0:
            break
        found.append((slab_RB.flatten().abs() == floor).nonzero().flatten()[:missing] + start)
    return concatenate(found, found[0])


def arange_like(like: Tensor, num: int) -> Tensor:
    """0, 1, … num − 1, of the integer dtype of `like`."""
    return like.new_ones(num).cumsum(0).sub_(1).to(like)


def pack_bits(codes_CK: Tensor, width: int) -> Tensor:
    """Codes of `width` bits, lowest first, end to end in (C, P) bytes; spare bits are zero.

    >>> import torch
    >>> pack_bits(torch.tensor([[1, 2, 3]]), width=4)
    tensor([[33,  3]], dtype=torch.uint8)
    """
    num = codes_CK.shape[1]
    first_byte_K, shift_K = _code_offsets(codes_CK, width, num)
    shifted_CK = codes_CK.long() << shift_K
    packed_CP = shifted_CK.new_zeros((len(codes_CK), -(-num * width // 8) + WORD_BYTES))
    for byte in range(WORD_BYTES):  # no two codes share a bit, so they can be added
        part_CK = shifted_CK >> 8 * byte & 255
        packed_CP.scatter_add_(1, (first_byte_K + byte).expand_as(part_CK), part_CK)
    return packed_CP[:, :-WORD_BYTES].byte()


def unpack_bits(packed_CP: Tensor, width: int, num: int) -> Tensor:
    """The (C, K) codes packed by `pack_bits`, as int64.

    >>> import torch
    >>> unpack_bits(torch.tensor([[33, 3]], dtype=torch.uint8), width=4, num=3)
    tensor([[1, 2, 3]])
    """
    rows, num_bytes = packed_CP.shape
    padded_CP = packed_CP[:0].long().new_zeros((rows, num_bytes + WORD_BYTES))
    padded_CP[:, :num_bytes] = packed_CP
    first_byte_K, shift_K = _code_offsets(padded_CP, width, num)
    words_CK = padded_CP.index_select(1, first_byte_K)
    for byte in range(1, WORD_BYTES):
        words_CK += padded_CP.index_select(1, first_byte_K + byte) << 8 * byte
    return (words_CK >> shift_K) & ((1 << width) - 1)


def _code_offsets(like: Tensor, width: int, num: int) -> tuple[Tensor, Tensor]:
    """The first byte of each code, and its bit offset there."""
    bit_K = arange_like(like.long(), num) * width
    return bit_K >> 3, bit_K & 7
