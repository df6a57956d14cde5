"""Codecs that send only some of the values, with the selection and bit packing that they need.

Shape suffixes: N values of the update, K those that are sent, C chunks of V values, G groups that
share a magnitude, P bytes. A slab of R × B values has B blocks as its columns, because reductions
over columns are faster.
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

MAX_INDEXABLE_VALUES = 2**31  # indices are int32
COST_PER_HALVING = 0.12  # prior; see `_sparse_efficiency`
BLOCK = 8  # values whose maximum is checked before they are
SLAB = 2**18  # values that stay in the cache while they are read again
MAXIMA_PER_VALUE = 3  # maxima that set the threshold, for each value wanted
WORD_BYTES = 4  # a code spans at most these
MAX_BITS = 25  # the widest code, since it may start at any bit of a byte


@dataclass(frozen=True, repr=False)
class TopK(Codec):
    """Send only the values with the largest magnitudes (top-k sparsification; Aji and Heafield
    2017).

    Each sent value takes eight bytes: an int32 index and a float32. Ties go to the lower index. The
    other values are dropped, so wrap it in `ErrorFeedback` (Stich et al. 2018). Agents send
    different indices, so the traffic grows with their number, and a median over their updates is
    nearly all zeros.

    Args:
        density: The fraction of the values to send.

    Raises:
        StrategyError: If `density` is not above 0 and at most 1.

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
        size = delta_N.numel()
        if size > MAX_INDEXABLE_VALUES:
            raise TrainingError(
                f"{self} can index at most {MAX_INDEXABLE_VALUES} values, but the model has "
                f"{size}. Use ChunkTopK instead."
            )
        values_N = delta_N.float()
        num = _num_kept(self.density, size)
        packed = as_bytes(values_N[:0]).new_empty(self.packet_bytes(size))
        if num:
            peaks = block_peaks(values_N)
            raise_unless_finite(all(math.isfinite(peak_B.amax()) for peak_B in peaks), self)
            index_K = largest_indices(values_N, peaks, num)
            packed[: BYTES_PER_VALUE * num] = as_bytes(index_K.int())
            packed[BYTES_PER_VALUE * num :] = as_bytes(values_N.index_select(0, index_K))
        return packed

    def decode(self, packed: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        check_packet_size(packed, self.packet_bytes(like_N.numel()))
        index_bytes = packed.numel() // 2
        index_K = from_bytes(packed[:index_bytes], like_N[:0].int().dtype).long()
        values_K = from_bytes(packed[index_bytes:], like_N[:0].float().dtype)
        return _scatter_values(values_K, index_K, like_N)

    def packet_bytes(self, size: int) -> int:
        return 2 * BYTES_PER_VALUE * _num_kept(self.density, size)

    def efficiency(self) -> float:
        return _sparse_efficiency(self.density)


@dataclass(frozen=True, repr=False)
class ChunkTopK(Codec):
    """Send the largest values of each chunk, as in SparseLoCo (Sarfi et al. 2025).

    The defaults take 0.26 bits per parameter. Unlike the paper, it sends the indices and signs in
    order of falling magnitude, and one mean magnitude for each of the ranks 1, 2, 3–4, 5–8 and so
    on. The other values are dropped, so wrap it in `ErrorFeedback`.

    Args:
        chunk: The number of values in a chunk.
        k: The number of values to send from each chunk.

    Raises:
        StrategyError: If `k` is not between 1 and `chunk`, or `chunk` is above 2^24.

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
                f"In {self}, k must be between 1 and the chunk size, as in ChunkTopK(4096, 64)."
            )
        if self._code_bits() > MAX_BITS:
            raise StrategyError(
                f"The chunks in {self} can have at most {1 << MAX_BITS - 1} values. Write, for "
                "example, ChunkTopK(4096, 64)."
            )

    def encode(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        """Encode each chunk as one row of bytes: G magnitudes, then K indices with their signs."""
        values_N = delta_N.float()
        packed = as_bytes(values_N[:0]).new_empty(self.packet_bytes(values_N.numel()))
        start = 0
        for where, num_rows, num_kept in self._chunk_ranges(values_N.numel()):
            rows_CP = self._encode_chunks(values_N[where].view(num_rows, -1), num_kept)
            packed[start : start + rows_CP.numel()] = rows_CP.flatten()
            start += rows_CP.numel()
        return packed

    def decode(self, packed: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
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
        return sum(
            num_rows * self._row_bytes(num_kept)
            for _, num_rows, num_kept in self._chunk_ranges(size)
        )

    def efficiency(self) -> float:
        return _sparse_efficiency(self.k / self.chunk)

    def _chunk_ranges(self, size: int) -> Iterator[tuple[slice, int, int]]:
        """Yield the slice, chunk count and kept values of the whole chunks and of the rest."""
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
        """Encode chunks of equal length, each into one row of bytes."""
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
        """Decode chunks of equal length into a flat vector."""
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
    """Average a random subset of the values (random-k sparsification; Stich et al. 2018).

    All agents derive the same indices from the round number, so no indices are sent. The values are
    not rescaled by `1 / density`, so wrap it in `ErrorFeedback`.

    Args:
        density: The fraction of the values to send.

    Raises:
        StrategyError: If `density` is not above 0 and at most 1.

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
        raise_unless_finite(all_finite(own_N), self)
        values_K = yield AllReduce(self.select(own_N, ctx) * share)
        return self.scatter(values_K, own_N, ctx), memory

    def select(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        """Return this round's values as a new vector of shape (K,)."""
        return delta_N.index_select(0, self._round_indices(delta_N, ctx))

    def scatter(self, values_K: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        """Return a new vector with this round's values at their indices, and zeros elsewhere."""
        return _scatter_values(values_K, self._round_indices(like_N, ctx), like_N)

    def num_bytes(self, layout: Layout) -> int:
        return BYTES_PER_VALUE * _num_kept(self.density, layout.size)

    def codec_time_ns(self) -> tuple[float, float]:
        return self.density * VALUE_PASS_NS, VALUE_PASS_NS

    def efficiency(self) -> float:
        """Estimate the efficiency of top-k at half the density, since random values carry less."""
        return _sparse_efficiency(self.density / 2)

    def _round_indices(self, like_N: Tensor, ctx: StepContext) -> Tensor:
        size = like_N.numel()
        num = _num_kept(self.density, size)
        step, start = _draw_stride(size, num, ctx.round)
        return arange_like(like_N[:0].long(), num).mul_(step).add_(start).remainder_(max(1, size))


def _check_density(density: object, codec: Codec | Sketch) -> None:
    if not (is_number(density) and 0 < density <= 1):  # type: ignore[operator]
        raise StrategyError(
            f"The density in {codec} must be above 0 and at most 1, as in "
            f"{type(codec).__name__}(0.01)."
        )


def _sparse_efficiency(density: float) -> float:
    """Estimate the progress per sample for updates with this density.

    With error feedback, sending 0.1 % of the values lost nothing in long runs (Lin et al. 2018,
    Deep Gradient Compression). In our runs of 100 to 400 steps, sending 1.6 % took 1.2 to 2.1 times
    as many steps as dense updates.
    """
    return 1 / (1 + COST_PER_HALVING * math.log2(1 / density))


def _num_kept(density: float, size: int) -> int:
    """Return ⌈density · size⌉, ignoring rounding errors. A non-empty vector keeps at least one."""
    return min(size, max(1, math.ceil(round(density * size, 6))))


def _draw_stride(size: int, num: int, round_: int) -> tuple[int, int]:
    """Draw a round's step and start, which are equal on all machines and Python versions.

    The indices are `(step * i + start) % size`. The step is coprime to the size, so none repeats.
    """
    digest = hashlib.sha256(f"{size} {round_}".encode()).digest()
    # num · step must fit in an int64.
    step = 1 + int.from_bytes(digest[:16], "big") % max(1, min(size, 2**62 // max(1, num)))
    while math.gcd(step, size) > 1:
        step -= 1  # ends at one
    return step, int.from_bytes(digest[16:], "big") % max(1, size)


def _scatter_values(values_K: Tensor, index_K: Tensor, like_N: Tensor) -> Tensor:
    """Return a new vector with these values at these indices and zeros elsewhere."""
    if index_K.numel() and not 0 <= int(index_K.amin()) <= int(index_K.amax()) < like_N.numel():
        raise TrainingError(
            f"A packet has indices from {int(index_K.amin())} to {int(index_K.amax())}, but the "
            f"vector has {like_N.numel()} values. All agents must use the same model and strategy."
        )
    return like_N.new_zeros(like_N.shape).index_copy_(0, index_K, values_K.to(like_N))


def _rank_groups(num: int) -> Iterator[slice]:
    """Yield the ranks that share a magnitude: 1, 2, 3–4, 5–8 and so on, up to `num`."""
    start, stop = 0, 1
    while start < num:
        yield slice(start, min(stop, num))
        start, stop = stop, 2 * stop


def _slabs(values_N: Tensor) -> Iterator[tuple[int, Tensor]]:
    """Yield the vector in slabs of shape (R, B) that fit the cache, each with its first index."""
    size = values_N.numel()
    step = SLAB if values_N.device.type == "cpu" else max(BLOCK, size - size % BLOCK)
    even = size - size % BLOCK
    for start in range(0, even, step):
        yield start, values_N[start : min(start + step, even)].view(BLOCK, -1)
    if even < size:
        yield even, values_N[even:].view(1, -1)


def block_peaks(values_N: Tensor) -> list[Tensor]:
    """Return the largest magnitude of each block for each slab, or NaN if a block contains one.

    >>> import torch
    >>> block_peaks(torch.tensor([1.0, -3.0]))
    [tensor([1., 3.])]
    """
    # Two reductions that read the slab twice are faster than one over stored magnitudes.
    return [slab_RB.amax(0).maximum(slab_RB.amin(0).neg_()) for _, slab_RB in _slabs(values_N)]


def largest_indices(values_N: Tensor, peaks: list[Tensor], num: int) -> Tensor:
    """Find the indices of the `num` largest magnitudes without sorting. Ties go to lower indices.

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
    """Return a high threshold that at least `num` magnitudes reach.

    The `num`-th largest maximum of disjoint groups is such a threshold for any distribution. Groups
    are merged first, because selecting among fewer maxima is faster.
    """
    if peak_B.numel() < num:
        return peak_B.new_zeros(()) - 1  # fewer blocks than values wanted: consider all values
    num_folds = max(1, peak_B.numel() // (MAXIMA_PER_VALUE * num))
    folded = peak_B[: peak_B.numel() // num_folds * num_folds].view(num_folds, -1).amax(0)
    return folded.kthvalue(folded.numel() - num + 1).values


def _indices_above(values_N: Tensor, peaks: list[Tensor], floor: Tensor) -> Tensor:
    """Return the indices of magnitudes above the floor, in rising order."""
    found = [peaks[0][:0].long()]
    for (start, slab_RB), peak_B in zip(_slabs(values_N), peaks, strict=True):
        candidates = (peak_B > floor).nonzero().flatten()
        row, column = (slab_RB.index_select(1, candidates).abs_() > floor).nonzero().unbind(1)
        found.append(
            candidates.index_select(0, column).add_(row, alpha=slab_RB.shape[1]).add_(start)
        )
    return concatenate(found, found[0])


def _indices_equal_to(values_N: Tensor, floor: Tensor, num: int) -> Tensor:
    """Return the first `num` indices of magnitudes equal to the floor, in rising order."""
    found = [values_N[:0].long()]
    for start, slab_RB in _slabs(values_N):
        missing = num - sum(part.numel() for part in found)
        if missing <= 0:
            break
        found.append((slab_RB.flatten().abs() == floor).nonzero().flatten()[:missing] + start)
    return concatenate(found, found[0])


def arange_like(like: Tensor, num: int) -> Tensor:
    """Return the integers from 0 to `num - 1`, with the dtype and device of `like`."""
    return like.new_ones(num).cumsum(0).sub_(1).to(like)


def pack_bits(codes_CK: Tensor, width: int) -> Tensor:
    """Pack each row's codes of `width` bits into bytes, lowest bits first, padded with zeros.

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
    """Unpack the result of `pack_bits` into int64 codes of shape (C, K).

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
    """Return the first byte of each code, and its bit offset there."""
    bit_K = arange_like(like.long(), num) * width
    return bit_K >> 3, bit_K & 7
