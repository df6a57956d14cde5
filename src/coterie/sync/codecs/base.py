"""Packs, codecs and sketches, and error feedback around them.

Legend of shape suffixes: N values of the update. A packet is a flat uint8 tensor of exactly
`packet_bytes(N)` bytes, in the machine's own byte order. Dtypes are taken from tensors
(`like.half().dtype`), because torch is imported for its types only.
"""

from __future__ import annotations

import abc
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, cast

from coterie.errors import StrategyError, TrainingError
from coterie.former_names import with_former_attributes
from coterie.sync.collective_ops import Collective
from coterie.sync.fragments import is_large, slices
from coterie.sync.transforms import Memory, Transform

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from coterie.types import Layout, StepContext

VALUE_PASS_NS = 1.0  # per value, to read two vectors and write a new one


@with_former_attributes
class Pack(Transform, abc.ABC):
    """Compresses updates: the transform right before the exchange.

    >>> from coterie.sync.codecs.quantization import Int8
    >>> isinstance(Int8(), Pack), isinstance(ErrorFeedback(Int8()), Pack)
    (True, True)
    """

    @abc.abstractmethod
    def num_bytes(self, layout: Layout) -> int:
        """Exact bytes that a member sends for a vector of `layout`."""

    @abc.abstractmethod
    def codec_time_ns(self) -> tuple[float, float]:
        """Prior of the time to pack and to unpack a value on one core, in nanoseconds."""


class Codec(Pack):
    """A pack without memory: it only encodes and decodes.

    >>> from coterie.sync.codecs.quantization import Fp16, Int8
    >>> Fp16().packet_bytes(10), Int8().packet_bytes(10)
    (20, 14)
    """

    divisible: ClassVar[bool] = True  # whether parts of a vector can be packed separately
    block: int = 1  # it can be cut at multiples of this many values, and of eight
    pack_ns: ClassVar[float] = 2.0  # per value: the slower of two sizes in bench_codecs.py
    unpack_ns: ClassVar[float] = 2.2

    @abc.abstractmethod
    def encode(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        """The packet of an update; TrainingError if it holds NaN or infinity."""

    @abc.abstractmethod
    def decode(self, packed: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        """The update in a packet, with the size, dtype and device of `like_N`, as a new vector.

        Raises TrainingError for a packet of another number of values.
        """

    @abc.abstractmethod
    def packet_bytes(self, size: int) -> int:
        """Exact bytes of the packet of `size` values."""

    def part(self, packed: Tensor, size: int, where: slice) -> Tensor:
        """The packet of a slice of the `size` values in a packet; blocks and bytes stay whole.

        It decodes to the very same values; beyond the last of them its content has no meaning.
        """
        bytes_per_value = self.packet_bytes(1)
        part_packet = packed.new_zeros(self.packet_bytes(where.stop - where.start))
        codes = packed[bytes_per_value * where.start : bytes_per_value * where.stop]
        part_packet[: codes.numel()] = codes
        return part_packet

    def decode_slices(
        self, packed: Tensor, like_N: Tensor, ctx: StepContext
    ) -> Iterator[tuple[slice, Tensor]]:
        """The update in a packet, each part with its position; a large one is never whole."""
        size = like_N.numel()
        if not (self.divisible and is_large(size)):
            yield slice(0, size), self.decode(packed, like_N, ctx)
            return
        for where in slices(size, self.block):
            yield where, self.decode(self.part(packed, size, where), like_N[where], ctx)

    def num_bytes(self, layout: Layout) -> int:
        """Bytes of the packet of the whole vector."""
        return self.packet_bytes(layout.size)

    def codec_time_ns(self) -> tuple[float, float]:
        """As measured on one core of a server."""
        return self.pack_ns, self.unpack_ns

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        """The packet; the memory is unused."""
        return self.encode(delta_N, ctx), memory


@with_former_attributes
class Sketch(Pack):
    """A pack that members compute together, by all-reduces of short vectors.

    >>> from coterie.sync.codecs.low_rank import PowerSGD
    >>> isinstance(PowerSGD(), Sketch), PowerSGD().num_sums
    (True, 3)
    """

    num_sums: ClassVar[int] = 2  # all-reduces per synchronisation: one of weights, one of values

    @abc.abstractmethod
    def synchronize(
        self, own_N: Tensor, share: float, memory: Memory, layout: Layout, ctx: StepContext
    ) -> Collective[tuple[Tensor, Memory]]:
        """Compute (about) the sum of share·own over all members, by `AllReduce`s in fixed order.

        Returns that sum, of shape (N,), and the next memory. Both are equal on all members if
        their memories were.
        """


@with_former_attributes
@dataclass(frozen=True, repr=False)
class ErrorFeedback(Pack):
    """Compress with a lossy codec, and add what was lost to the next update.

    Seide et al. 2014, 1-Bit SGD; Karimireddy et al. 2019, Error Feedback Fixes SignSGD. The
    residual belongs to this member: checkpoint it, never average it. The memory is the pair of
    the residual of shape (N,) and the codec's own memory.

    >>> import torch
    >>> from coterie.sync.codecs.quantization import Int8
    >>> from coterie.types import StepContext, Layout
    >>> feedback, wanted_N = ErrorFeedback(Int8(block=4)), torch.tensor([1.0, 0.3, -0.2, 0.0])
    >>> memory = feedback.init(Layout(("w",), ((4,),)), wanted_N)
    >>> packed, (residual_N, _) = feedback.update(wanted_N, memory, StepContext())
    >>> sent_N = feedback.codec.decode(packed, wanted_N, StepContext())
    >>> torch.allclose(sent_N + residual_N, wanted_N)
    True
    """

    codec: Codec | Sketch

    def __post_init__(self) -> None:
        if not isinstance(self.codec, Codec | Sketch):
            raise StrategyError(
                f"expected a codec inside ErrorFeedback, found {self.codec!r}; "
                "write for example ErrorFeedback(Int8())"
            )

    def init(self, layout: Layout, like: Tensor) -> Memory:
        """A residual of zeros of shape (N,), and the codec's own memory."""
        return (like.new_zeros(layout.size), self.codec.init(layout, like))

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        """The packet of the update plus residual, and the new residual of shape (N,)."""
        residual_N, codec_memory = cast("tuple[Tensor, Memory]", memory)
        wanted_N = delta_N + residual_N  # new: the old one is needed again if the round is aborted
        if isinstance(self.codec, Sketch):
            return (
                wanted_N,
                memory,
            )  # the loss is known after the synchronisation: see `update_residual`
        packed = self.codec.encode(wanted_N, ctx)
        for where, sent in self.codec.decode_slices(packed, wanted_N, ctx):
            wanted_N[where].sub_(sent)
        return packed, (wanted_N, codec_memory)

    def update_residual(self, wanted_N: Tensor, agreed_N: Tensor, memory: Memory) -> Memory:
        """The memory after a sketch: the residual is what the result lacks of this update.

        The mean of the members' residuals is what the sketch lost (Vogels et al. 2019).
        """
        _, codec_memory = cast("tuple[Tensor, Memory]", memory)
        return (wanted_N - agreed_N, codec_memory)

    def num_bytes(self, layout: Layout) -> int:
        """The codec's bytes; residuals are not sent."""
        return self.codec.num_bytes(layout)

    def codec_time_ns(self) -> tuple[float, float]:
        """Packing includes unpacking and two more passes, to find the loss."""
        pack_ns, unpack_ns = self.codec.codec_time_ns()
        return pack_ns + unpack_ns + 2 * VALUE_PASS_NS, unpack_ns

    def bound(self, norm: float | None) -> float | None:
        """Unknown: a residual can exceed any clip norm."""
        return None

    def efficiency(self) -> float:
        """That of the codec: feedback gets no credit until it is measured."""
        return self.codec.efficiency()


def without_feedback(pack: Pack | None) -> Pack | None:
    """The codec or sketch of a pack, with or without error feedback around it.

    >>> from coterie.sync.codecs.quantization import Int8
    >>> without_feedback(ErrorFeedback(Int8())), without_feedback(Int8())
    (Int8(), Int8())
    """
    return pack.codec if isinstance(pack, ErrorFeedback) else pack


def as_bytes(values: Tensor) -> Tensor:
    """The same storage as bytes."""
    return values.view(values[:0].byte().dtype)


def from_bytes(packed: Tensor, dtype: torch.dtype) -> Tensor:
    """Bytes as values of a dtype.

    Copied, because a packet within a larger buffer may be unaligned.
    """
    return packed.clone().view(dtype)


def concatenate(parts: Sequence[Tensor], like: Tensor) -> Tensor:
    """Tensors flattened end to end, as a new vector of the dtype of `like`.

    >>> import torch
    >>> concatenate([torch.ones(1, 2), torch.zeros(1)], torch.zeros(0))
    tensor([1., 1., 0.])
    """
    concatenated = like.new_empty(sum(part.numel() for part in parts))
    start = 0
    for part in parts:
        concatenated[start : start + part.numel()] = part.flatten()
        start += part.numel()
    return concatenated


def check_packet_size(packed: Tensor, num_bytes: int) -> None:
    """Raise TrainingError unless a packet has this many bytes."""
    if packed.numel() != num_bytes:
        raise TrainingError(
            f"expected a packet of {num_bytes} bytes, found {packed.numel()}; "
            "members must have the same model and strategy"
        )


def all_finite(vector: Tensor) -> bool:
    """Whether a vector holds neither NaN nor infinity.

    >>> import torch
    >>> all_finite(torch.ones(2)), all_finite(torch.tensor([torch.nan])), all_finite(torch.ones(0))
    (True, False, True)
    """
    return not vector.numel() or all(math.isfinite(end) for end in vector.aminmax())


def raise_unless_finite(is_finite: bool, pack: Pack) -> None:
    """Raise TrainingError for an update that cannot be compressed."""
    if not is_finite:
        raise TrainingError(
            f"expected finite values to compress with {pack}, found NaN, infinity or a value "
            "beyond float32; lower the learning rate, or leave this member out of the round"
        )
