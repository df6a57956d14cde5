"""The base classes of codecs and sketches, and error feedback.

A packet is a flat uint8 tensor of exactly `packet_bytes(N)` bytes, in the machine's byte order.
Dtypes are taken from tensors (`like.half().dtype`), because torch is imported only for its types.
The shape suffix N stands for the values of the update.
"""

from __future__ import annotations

import abc
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, cast

from coterie.errors import StrategyError, TrainingError
from coterie.sync.collective_ops import Collective
from coterie.sync.fragments import is_large, slices
from coterie.sync.transforms import Memory, Transform

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from coterie.types import Layout, StepContext

VALUE_PASS_NS = 1.0  # per value, to read two vectors and write a new one


class Pack(Transform, abc.ABC):
    """The base class of the transforms that compress updates, directly before the exchange.

    >>> from coterie.sync.codecs.quantization import Int8
    >>> isinstance(Int8(), Pack), isinstance(ErrorFeedback(Int8()), Pack)
    (True, True)
    """

    @abc.abstractmethod
    def num_bytes(self, layout: Layout) -> int:
        """Return the exact number of bytes that an agent sends for a vector of `layout`."""

    @abc.abstractmethod
    def codec_time_ns(self) -> tuple[float, float]:
        """Estimate the nanoseconds that one core takes to encode and to decode one value."""


class Codec(Pack):
    """A compressor without memory, which encodes a vector into a packet and decodes it again.

    >>> from coterie.sync.codecs.quantization import Fp16, Int8
    >>> Fp16().packet_bytes(10), Int8().packet_bytes(10)
    (20, 14)
    """

    divisible: ClassVar[bool] = True  # whether parts of a vector can be packed separately
    runs_on_gpu: ClassVar[bool] = False  # If so, it also decodes packets from main memory there.
    block: int = 1  # packets can be cut at multiples of this and of 8 values
    pack_ns: ClassVar[float] = 2.0  # per value, measured by bench_codecs.py
    unpack_ns: ClassVar[float] = 2.2

    @abc.abstractmethod
    def encode(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        """Compress an update.

        Args:
            delta_N: The update, as a flat vector.
            ctx: Facts about the round, including the generator for random rounding.

        Returns:
            The packet, as a flat uint8 tensor.

        Raises:
            TrainingError: If the update contains NaN or infinity.
        """

    @abc.abstractmethod
    def decode(self, packed: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        """Decompress a packet.

        Args:
            packed: A packet from `encode`.
            like_N: A vector with the size, dtype and device of the result.
            ctx: Facts about the round.

        Returns:
            The update, as a new vector.

        Raises:
            TrainingError: If the packet holds another number of values.
        """

    @abc.abstractmethod
    def packet_bytes(self, size: int) -> int:
        """Return the exact size in bytes of the packet for `size` values."""

    def header_bytes(self, size: int) -> int:
        """Return the bytes of the scales that precede the codes of `size` values."""
        return 0

    def part(self, packed: Tensor, size: int, where: slice) -> Tensor:
        """Cut the packet for the slice `where` out of a packet of `size` values.

        The slice must begin at a whole block and byte. The result decodes to exactly the same
        values, and any content beyond the last value is meaningless.
        """
        bytes_per_value = self.packet_bytes(1)
        part_packet = packed.new_zeros(self.packet_bytes(where.stop - where.start))
        codes = packed[bytes_per_value * where.start : bytes_per_value * where.stop]
        part_packet[: codes.numel()] = codes
        return part_packet

    def decode_slices(
        self, packed: Tensor, like_N: Tensor, ctx: StepContext
    ) -> Iterator[tuple[slice, Tensor]]:
        """Yield the decoded update in parts with their positions, so a large one is never whole."""
        size = like_N.numel()
        if not (self.divisible and is_large(size)):
            yield slice(0, size), self.decode(packed, like_N, ctx)
            return
        for where in slices(size, self.block):
            yield where, self.decode(self.part(packed, size, where), like_N[where], ctx)

    def num_bytes(self, layout: Layout) -> int:
        return self.packet_bytes(layout.size)

    def codec_time_ns(self) -> tuple[float, float]:
        return self.pack_ns, self.unpack_ns

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        return self.encode(delta_N, ctx), memory


class Sketch(Pack):
    """A compressor that the agents compute together, with all-reduces of short vectors.

    >>> from coterie.sync.codecs.low_rank import PowerSGD
    >>> isinstance(PowerSGD(), Sketch), PowerSGD().num_sums
    (True, 3)
    """

    num_sums: ClassVar[int] = 2  # all-reduces per synchronisation: one of weights, one of values

    @abc.abstractmethod
    def synchronize(
        self, own_N: Tensor, share: float, memory: Memory, layout: Layout, ctx: StepContext
    ) -> Collective[tuple[Tensor, Memory]]:
        """Approximate the sum of `share * own_N` over all agents by yielding `AllReduce` requests.

        Returns:
            The sum, of shape (N,), and the next memory. Both are equal on all agents if their
                memories were equal before.
        """


@dataclass(frozen=True, repr=False)
class ErrorFeedback(Pack):
    """Add the compression error of each update to the next one (Karimireddy et al. 2019).

    The memory is the residual of shape (N,) and the codec's own memory. The residual belongs to one
    agent: it is saved in checkpoints, but never averaged. Adding it can make an update longer than
    a preceding `Clip` has allowed.

    Args:
        codec: The lossy codec or sketch, such as `Int8()`.

    Raises:
        StrategyError: If `codec` is not a codec or a sketch.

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
                f"ErrorFeedback needs a codec, not {self.codec!r}. Write, for example, "
                "ErrorFeedback(Int8())."
            )

    def init(self, layout: Layout, like: Tensor) -> Memory:
        return (like.new_zeros(layout.size), self.codec.init(layout, like))

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        residual_N, codec_memory = cast("tuple[Tensor, Memory]", memory)
        wanted_N = delta_N + residual_N  # the old residual is needed if the round is aborted
        if isinstance(self.codec, Sketch):
            return wanted_N, memory  # `update_residual` finds the error after the exchange
        packed = self.codec.encode(wanted_N, ctx)
        for where, sent in self.codec.decode_slices(packed, wanted_N, ctx):
            wanted_N[where].sub_(sent)
        return packed, (wanted_N, codec_memory)

    def update_residual(self, wanted_N: Tensor, agreed_N: Tensor, memory: Memory) -> Memory:
        """Return the memory after a sketch, whose residual is the update minus the result.

        The mean of the agents' residuals is then the sketch's error (Vogels et al. 2019).
        """
        _, codec_memory = cast("tuple[Tensor, Memory]", memory)
        return (wanted_N - agreed_N, codec_memory)

    def num_bytes(self, layout: Layout) -> int:
        return self.codec.num_bytes(layout)

    def codec_time_ns(self) -> tuple[float, float]:
        """Add the decoding and the two passes that compute the residual to the encoding time."""
        pack_ns, unpack_ns = self.codec.codec_time_ns()
        return pack_ns + unpack_ns + 2 * VALUE_PASS_NS, unpack_ns

    def bound(self, norm: float | None) -> float | None:
        """Return None, because a residual can exceed any clipping norm."""
        return None

    def efficiency(self) -> float:
        """Return the codec's estimate, since the gain from error feedback has not been measured."""
        return self.codec.efficiency()


def without_feedback(pack: Pack | None) -> Pack | None:
    """Return the codec or sketch inside `ErrorFeedback`, or any other pack unchanged.

    >>> from coterie.sync.codecs.quantization import Int8
    >>> without_feedback(ErrorFeedback(Int8())), without_feedback(Int8())
    (Int8(), Int8())
    """
    return pack.codec if isinstance(pack, ErrorFeedback) else pack


def as_bytes(values: Tensor) -> Tensor:
    """View a tensor's storage as bytes."""
    return values.view(values[:0].byte().dtype)


def from_bytes(packed: Tensor, dtype: torch.dtype) -> Tensor:
    """Copy bytes into a tensor of `dtype`. A view would fail if the packet is not aligned."""
    return packed.clone().view(dtype)


def next_to(packed: Tensor, like: Tensor) -> Tensor:
    """Return a packet on the device of `like`. Packets never change, so nothing has to wait."""
    if packed.is_cpu and like.is_cuda:
        with suppress(RuntimeError):  # The system limits pinned memory.
            packed = packed.pin_memory()
    return packed.to(like.device, non_blocking=like.is_cuda)


def concatenate(parts: Sequence[Tensor], like: Tensor) -> Tensor:
    """Flatten and concatenate tensors into a new vector with the dtype of `like`.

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
            f"The packet has {packed.numel()} bytes instead of {num_bytes}. All agents must use "
            "the same model and strategy."
        )


def all_finite(vector: Tensor) -> bool:
    """Return whether a vector holds neither NaN nor infinity.

    >>> import torch
    >>> all_finite(torch.ones(2)), all_finite(torch.tensor([torch.nan])), all_finite(torch.ones(0))
    (True, False, True)
    """
    return not vector.numel() or all(math.isfinite(end) for end in vector.aminmax())


def raise_unless_finite(is_finite: bool, pack: Pack) -> None:
    """Raise TrainingError for an update that cannot be compressed."""
    if not is_finite:
        raise TrainingError(
            f"{pack} cannot compress an update that contains NaN, infinity or a value beyond "
            "float32. Lower the learning rate."
        )
