"""Exchanges: how members' updates are combined, by which transport, and how long that takes.

Legend of shape suffixes: N values of a vector, K of those that are shared, M members.
"""

from __future__ import annotations

import abc
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, ClassVar, Literal, NamedTuple, cast

from coterie.errors import JobError, StrategyError, TrainingError
from coterie.former_names import TRANSPORTS, with_former_arguments, with_former_attributes
from coterie.sync.aggregation import AggregationRule, Mean
from coterie.sync.codecs.base import Codec, Pack, Sketch, as_bytes, from_bytes, without_feedback
from coterie.sync.collective_ops import AllGather, AllReduce, AllToAll, Collective
from coterie.sync.transforms import Memory, Transform, is_count
from coterie.types import BYTES_PER_VALUE, Message

if TYPE_CHECKING:
    from torch import Tensor

    from coterie.types import Layout, StepContext
    from coterie.world import Link

TransportKind = Literal["peer-to-peer", "server"]
MEAN = Mean()
P2P_BANDWIDTH_SHARE = 0.9  # of the probed bandwidth; measured on three and on four slow hosts


@dataclass(frozen=True)
class Payload:
    """Size and properties of what each member sends, as far as the exchange's cost needs them.

    >>> packet = Payload(num_bytes=4_000, summable=False, divisible=True, grain_bytes=1_000)
    >>> packet.part_bytes(3), packet.in_parts(3), packet.in_parts(2)
    (2000, False, False)
    """

    num_bytes: int
    summable: bool  # dense vectors are, packets are not
    divisible: bool = False  # whether parts of it can be packed separately
    grain_bytes: int = 1  # it can be cut at multiples of this
    num_sums: int = 1  # consecutive all-reduces that a summable payload takes

    def part_bytes(self, num_members: int) -> int:
        """Size of the part that each member combines: whole grains."""
        return -(-self.num_bytes // (num_members * self.grain_bytes)) * self.grain_bytes

    def in_parts(self, num_members: int) -> bool:
        """Whether exchanging parts twice moves fewer bytes than gathering whole payloads."""
        return self.divisible and 2 * self.part_bytes(num_members) < self.num_bytes


@dataclass(frozen=True)
class RoundContext:
    """A synchronisation; all members agree on everything except `own_name` and `ctx`."""

    own_name: str
    members: tuple[str, ...]  # of this group version, in the order of their ranks
    weights: Mapping[str, float]  # planned samples of each member
    like_K: Tensor  # size, dtype and device of the shared vector
    pack: Pack | None
    ctx: StepContext

    @property
    def codec(self) -> Codec | None:
        """The codec that packs a vector, with or without error feedback."""
        pack = without_feedback(self.pack)
        return pack if isinstance(pack, Codec) else None


@dataclass(frozen=True)
class SyncResult:
    """The agreed vector, the weight that each member contributed, and the next memory."""

    vector_K: Tensor
    weights: Mapping[str, float]
    memory: Memory = None
    private_P: Tensor | None = None  # what members reported about parameters they do not share


class LinkSpeed(NamedTuple):
    """Latency and bandwidth between two members."""

    latency_s: float
    bytes_per_s: float


@with_former_attributes
class Exchange(Transform, abc.ABC):
    """The one transform of a strategy that combines updates of several members.

    >>> isinstance(Reduce(), Exchange)
    True
    """

    has_consensus: ClassVar[bool] = True  # whether all members get the same result
    asynchronous: ClassVar[bool] = False  # whether each member synchronises with a server alone
    merges_fragments: ClassVar[bool] = False  # whether that server says which fragment is due
    weighted: bool | Literal["score"] = True  # by samples, not at all, or by a score
    quorum: int = 0  # updates that a round waits for; 0 for all
    coordinatewise: bool = False  # whether parts of a vector can be combined separately
    linear: bool = True  # whether the result is a weighted sum
    transport: TransportKind = "peer-to-peer"

    @abc.abstractmethod
    def combine(self, messages: Sequence[Message]) -> list[Tensor]:
        """The result for the sender of each message, in the order of the messages.

        Payloads are unpacked rows of shape (N,). The result does not depend on the order of
        arrival, to the bit. Its entries may be one and the same tensor, so do not write to them.
        Raises TrainingError for no message, two of one member, or invalid weights.
        """

    @abc.abstractmethod
    def synchronize(
        self, own_message: Message, memory: Memory, context: RoundContext
    ) -> Collective[SyncResult]:
        """Synchronise by collective operations; the result equals `combine` of all messages.

        A member of weight zero does not contribute. Raises TrainingError if none does.
        """

    def payload_of(
        self, pack: Pack | None, num_bytes: int, value_bytes: int = BYTES_PER_VALUE
    ) -> Payload:
        """How payloads of this size can be combined: as a sum, in parts, or only whole.

        >>> Reduce().payload_of(None, 400)
        Payload(num_bytes=400, summable=True, divisible=False, grain_bytes=1, num_sums=1)
        """
        inner_pack = without_feedback(pack)
        codec = inner_pack if isinstance(inner_pack, Codec) else None
        if self.linear and isinstance(inner_pack, Sketch):
            return Payload(num_bytes, summable=True, num_sums=inner_pack.num_sums)
        if self.linear and pack is None:
            return Payload(num_bytes, summable=True)
        if self.coordinatewise and (pack is None or (codec is not None and codec.divisible)):
            grain_bytes = packet_grain_bytes(codec, value_bytes)
            return Payload(num_bytes, summable=False, divisible=True, grain_bytes=grain_bytes)
        return Payload(num_bytes, summable=False)

    def price(self, payload: Payload, num_members: int, links: Sequence[Link]) -> float:
        """Seconds that a synchronisation of `num_members` takes over `links`; 0 for one member.

        Raises JobError when a member has no link.
        """
        if num_members <= 1:
            return 0.0
        return self.price_at(payload, num_members, bottleneck_speed(links, num_members))

    @abc.abstractmethod
    def price_at(self, payload: Payload, num_members: int, link_speed: LinkSpeed) -> float:
        """Seconds that a synchronisation of two members or more takes at this link speed."""

    def codec_passes(self, payload: Payload, num_members: int) -> tuple[float, float]:
        """How many payloads' worth of values each member packs and unpacks."""
        return (1.0, 1.0) if num_members > 1 else (0.0, 0.0)

    def to_payload(self, delta_K: Tensor, global_params_K: Tensor) -> Tensor:
        """The payload of a member, from its update and the global parameters it started from."""
        return delta_K

    def to_update(self, agreed_K: Tensor, global_params_K: Tensor) -> Tensor:
        """The result as an update of the member's own global parameters."""
        return agreed_K

    def payload_layout(self, layout: Layout) -> Layout:
        """The layout of a payload, given that of an update."""
        return layout

    def with_quorum(self, num: int) -> Exchange:
        """The same exchange with another quorum, if it has one."""
        return self

    def required_members(self) -> int:
        """Fewest members that it is defined for."""
        return 1


@dataclass(frozen=True, repr=False, init=False)
class Reduce(Exchange):
    """All members get one combination of their updates: by default the weighted mean.

    Peer-to-peer, a dense mean is an all-reduce (Patarasuk and Yuan 2009, Bandwidth Optimal
    All-reduce). Packets are gathered by all, or each member combines one part of them, packs the
    result and sends it to all, whichever moves fewer bytes. With `transport="server"` a parameter
    server combines. Given a `quorum`, it waits for that many updates only, and the samples of the
    others are learned again: backup workers (Chen et al. 2016, Revisiting Distributed Synchronous
    SGD). `weighted` is by samples, not at all, or by "score": the likelihood exp(−loss) of the
    samples that a member has just learned from. `law` and `road` ("ring", "star") are the former
    names of `rule` and `transport`.

    >>> import torch
    >>> from coterie.types import Message
    >>> rows = [Message("a", torch.tensor([3.0]), 1), Message("b", torch.tensor([0.0]), 2)]
    >>> Reduce().combine(rows)
    [tensor([1.]), tensor([1.])]
    """

    rule: AggregationRule = MEAN
    weighted: bool | Literal["score"] = field(default=True, kw_only=True)
    transport: TransportKind = field(default="peer-to-peer", kw_only=True)
    quorum: int = field(default=0, kw_only=True)

    def __init__(
        self,
        rule: AggregationRule = MEAN,
        *,
        weighted: bool | Literal["score"] = True,
        transport: TransportKind = "peer-to-peer",
        quorum: int = 0,
        law: AggregationRule | None = None,
        road: Literal["ring", "star"] | None = None,
    ) -> None:
        if (law is not None and rule != MEAN) or (road is not None and transport != "peer-to-peer"):
            raise StrategyError(
                "expected each argument once, found it by its present and its former name; "
                "write Reduce(rule=..., transport=...) without law and road"
            )
        values = {
            "rule": rule if law is None else law,
            "weighted": weighted,
            "transport": transport if road is None else TRANSPORTS.get(road, road),
            "quorum": quorum,
        }
        for name, value in values.items():
            object.__setattr__(self, name, value)
        self._check()

    def _check(self) -> None:
        if not isinstance(self.rule, AggregationRule):
            raise StrategyError(
                f"expected an aggregation rule, found {self.rule!r}; "
                "write for example Reduce(TrimmedMean(1)), or Reduce() for the mean"
            )
        if not isinstance(self.weighted, bool) and self.weighted != "score":
            raise StrategyError(
                f'expected weighted=True, False or "score", found {self}; '
                "write Reduce() to weight by samples"
            )
        if self.transport not in ("peer-to-peer", "server"):
            raise StrategyError(
                f'expected transport="peer-to-peer" or transport="server", found {self}; choose one'
            )
        if not is_count(self.quorum + 1) or (self.quorum and self.transport != "server"):
            raise StrategyError(
                "expected a quorum of at least one member, and only with a parameter server, found "
                f'{self}; write for example Reduce(transport="server", quorum=3)'
            )

    @property
    def law(self) -> AggregationRule:
        """The former name of `rule`."""
        return self.rule

    @property
    def linear(self) -> bool:  # type: ignore[override]
        """Whether the rule is a weighted sum."""
        return self.rule.linear

    @property
    def coordinatewise(self) -> bool:  # type: ignore[override]
        """Whether each value of the result depends on its own column only."""
        return self.rule.coordinatewise

    def with_quorum(self, num: int) -> Reduce:
        """The same exchange with another quorum, if it has one.

        >>> Reduce(transport="server", quorum=3).with_quorum(2), Reduce().with_quorum(2)
        (Reduce(transport='server', quorum=2), Reduce())
        """
        return replace(self, quorum=num) if self.quorum else self

    def required_members(self) -> int:
        """As many as the rule needs, and at least the quorum."""
        return max(self.rule.min_members, self.quorum)

    def bound(self, norm: float | None) -> float | None:
        """A mean is no longer than its longest row; other rules give no bound."""
        return norm if self.linear else None

    def weigh(self, weight: float) -> float:
        """The weight in the combination of a member with this many samples or this score."""
        return weight if self.weighted else float(weight > 0)

    def combine(self, messages: Sequence[Message]) -> list[Tensor]:
        """The combination, once for each message."""
        ordered = [m for m in sort_by_member(messages) if m.weight != 0]  # the rule checks the rest
        weight_M = [self.weigh(message.weight) for message in ordered]
        agreed_N = self.rule.combine([message.payload for message in ordered], weight_M)
        return [agreed_N] * len(messages)

    def synchronize(
        self, own_message: Message, memory: Memory, context: RoundContext
    ) -> Collective[SyncResult]:
        """One all-reduce, one gathering, or parts that one member each combines."""
        vector = own_message.payload
        payload = self.payload_of(context.pack, vector.nbytes, vector.itemsize)
        if payload.summable:
            return (yield from reduce_by_sum(self, own_message, context))
        if payload.in_parts(len(context.members)):
            return (yield from reduce_in_parts(self, own_message, memory, context))
        return (yield from reduce_by_gather(self, own_message, context))

    @with_former_arguments
    def price_at(self, payload: Payload, num_members: int, link_speed: LinkSpeed) -> float:
        """2(n−1)·L + 2(n−1)/n·S/bw as a ring or in parts; (n−1)·(L + S/bw) to gather.

        L is the largest latency and bw nine tenths of the smallest bandwidth, since a ring is as
        fast as its slowest link. A sketch pays the latency of each of its all-reduces. With a
        server, up and down, 2·(L + S/bw) at the full probed bandwidth.

        >>> link_speed = LinkSpeed(latency_s=0.5, bytes_per_s=1000.0)
        >>> Reduce().price_at(Payload(900, summable=True), 2, link_speed)
        2.0
        >>> Reduce().price_at(Payload(90, summable=False), 2, link_speed)
        0.6
        """
        latency_s, hops = link_speed.latency_s, num_members - 1
        if self.transport == "server":
            return 2 * (latency_s + payload.num_bytes / link_speed.bytes_per_s)
        bytes_per_s = P2P_BANDWIDTH_SHARE * link_speed.bytes_per_s
        transfer_s = payload.num_bytes / bytes_per_s
        if payload.summable:
            return 2 * hops * (payload.num_sums * latency_s + transfer_s / num_members)
        if payload.in_parts(num_members):
            return 2 * hops * (latency_s + payload.part_bytes(num_members) / bytes_per_s)
        return hops * (latency_s + transfer_s)

    def codec_passes(self, payload: Payload, num_members: int) -> tuple[float, float]:
        """Members unpack every gathered packet; in parts, only their own part of each, then all.

        >>> packets = Payload(4_000, summable=False, divisible=True)
        >>> Reduce().codec_passes(packets, 2), Reduce().codec_passes(packets, 4)
        ((1.0, 2.0), (1.25, 2.25))
        """
        if num_members <= 1 or payload.summable or self.transport == "server":
            return super().codec_passes(payload, num_members)
        if payload.in_parts(num_members):
            return 1 + 1 / num_members, 2 + 1 / num_members
        return 1.0, float(num_members)


def sort_by_member(messages: Sequence[Message]) -> list[Message]:
    """The messages by their members' names, so that the order of arrival changes nothing.

    >>> sort_by_member([])
    []
    """
    counts = Counter(message.member for message in messages)
    duplicates = sorted(member for member, num in counts.items() if num > 1)
    if duplicates:
        raise TrainingError(
            f"expected one message of each member, found several of {', '.join(duplicates)}; "
            "give every agent its own name"
        )
    return sorted(messages, key=lambda message: message.member)


def bottleneck_speed(links: Sequence[Link], num_members: int) -> LinkSpeed:
    """The largest latency and the smallest bandwidth among links that reach all members."""
    reached = {end for link in links for end in (link.a, link.b)}
    if len(reached) < num_members:
        raise JobError(
            f"expected links that reach {num_members} members, found {len(reached)} reached "
            f"({', '.join(sorted(reached)) or 'none'}); probe the links of the others first"
        )
    for link in links:
        if not (math.isfinite(link.latency_s) and link.latency_s >= 0):
            raise JobError(
                f"expected a latency of 0 s or more between {link.a} and {link.b}, found "
                f"{link.latency_s} s; probe it again or leave one of them out"
            )
        if not link.bytes_per_s > 0:
            raise JobError(
                f"expected a bandwidth above zero between {link.a} and {link.b}, "
                f"found {link.bytes_per_s} bytes/s; probe it again or leave one of them out"
            )
    return LinkSpeed(max(link.latency_s for link in links), min(link.bytes_per_s for link in links))


class NoContributions(TrainingError):
    """No member of the round has a weight above zero; raised on all of them."""


def checked_result(vector_K: Tensor, weights: Mapping[str, float], memory: Memory) -> SyncResult:
    """The result, or NoContributions if all weights are zero."""
    if not any(weights.values()):
        raise NoContributions(
            "expected a member with finite values, found none; lower the learning rate, "
            "or look for broken samples"
        )
    return SyncResult(vector_K, weights, memory)


def reduce_by_sum(
    exchange: Reduce, own_message: Message, context: RoundContext
) -> Collective[SyncResult]:
    """A weighted mean by one all-reduce, with the members' weights appended."""
    num_members = len(context.members)
    planned_weight = sum(map(exchange.weigh, context.weights.values()))
    weight = exchange.weigh(own_message.weight)
    size = own_message.payload.numel()
    row = own_message.payload.new_empty(size + num_members)
    row[size:] = 0.0
    if weight > 0:
        row[:size] = own_message.payload
        row[:size] *= weight / planned_weight
        row[size + context.members.index(context.own_name)] = weight
    else:
        row[:size] = -0.0  # which changes no value of the others, not even the sign of a zero
    total = yield AllReduce(row)
    weight_M = total[size:].tolist()
    received_weights = dict(zip(context.members, weight_M, strict=True))
    vector_K = total[:size]
    if abs(sum(weight_M) - planned_weight) > 1e-6 * planned_weight and any(weight_M):
        vector_K = vector_K * (planned_weight / sum(weight_M))  # a planned member is missing
    return checked_result(vector_K, received_weights, None)


def reduce_by_gather(
    exchange: Reduce, own_message: Message, context: RoundContext
) -> Collective[SyncResult]:
    """All members gather all packets, and each combines them."""
    packets = yield AllGather(append_weight(own_message.payload, own_message.weight))
    messages = []
    for member, packet in zip(context.members, packets, strict=True):
        payload, weight = split_weight(packet)
        messages.append(
            Message(member, _unpack_row(payload, context.like_K, weight, context), weight)
        )
    received_weights = {message.member: message.weight for message in messages}
    if not any(received_weights.values()):
        return checked_result(context.like_K, received_weights, None)
    return checked_result(exchange.combine(messages)[0], received_weights, None)


def reduce_in_parts(
    exchange: Reduce, own_message: Message, memory: Memory, context: RoundContext
) -> Collective[SyncResult]:
    """Member j combines part j of all vectors, packs the result and sends it to all.

    The memory is what this second packing lost, of shape (K,): member j adds it to the next result.
    """
    parts = _split_payload(own_message.payload, context)
    packets_for_own_part = yield AllToAll(
        tuple(append_weight(part, own_message.weight) for part in parts)
    )
    like_P = _padded_part(context.like_K, 0, context)
    messages = []
    own_slice = _part_slice(context.members.index(context.own_name), context)
    for member, packet in zip(context.members, packets_for_own_part, strict=True):
        payload, weight = split_weight(packet)
        row_P = _unpack_row(payload, like_P, weight, context)
        row_P[own_slice.stop - own_slice.start :] = 0  # padding
        messages.append(Message(member, row_P, weight))
    received_weights = {message.member: message.weight for message in messages}
    if not any(received_weights.values()):
        return checked_result(context.like_K, received_weights, memory)
    packet, memory = _repack_part(exchange.combine(messages)[0], memory, context)
    packets = yield AllGather(packet)
    return checked_result(_join_parts(packets, context), received_weights, memory)


def reduce_by_sketch(
    exchange: Reduce,
    sketch: Sketch,
    own_message: Message,
    memory: Memory,
    layout: Layout,
    context: RoundContext,
) -> Collective[SyncResult]:
    """An all-reduce of the weights, then those of the sketch."""
    own_weight_M = own_message.payload.new_zeros(len(context.members))
    own_weight_M[context.members.index(context.own_name)] = exchange.weigh(own_message.weight)
    weight_M = (yield AllReduce(own_weight_M)).tolist()
    received_weights = dict(zip(context.members, weight_M, strict=True))
    if not any(weight_M):
        return checked_result(context.like_K, received_weights, memory)
    share = exchange.weigh(own_message.weight) / sum(weight_M)
    vector_K = (
        own_message.payload
        if own_message.weight > 0
        else own_message.payload.new_zeros(own_message.payload.shape)
    )
    vector_K, memory = yield from sketch.synchronize(vector_K, share, memory, layout, context.ctx)
    return checked_result(vector_K, received_weights, memory)


def append_weight(payload: Tensor, weight: float) -> Tensor:
    """A payload with the weight at its end: as bytes in a packet, as a value in a dense vector.

    >>> import torch
    >>> append_weight(torch.tensor([1.0, 2.0]), 3.0)
    tensor([1., 2., 3.])
    """
    is_dense = payload.is_floating_point()
    size = payload.numel()
    packet = payload.new_empty(size + (1 if is_dense else BYTES_PER_VALUE))
    packet[:size] = payload
    packet[size:] = weight if is_dense else as_bytes(payload[:0].float().new_tensor([weight]))
    return packet


def split_weight(packet: Tensor) -> tuple[Tensor, float]:
    """A payload, and the weight that was appended to it.

    >>> import torch
    >>> split_weight(append_weight(torch.tensor([7], dtype=torch.uint8), 0.5))
    (tensor([7], dtype=torch.uint8), 0.5)
    """
    if packet.is_floating_point():
        return packet[:-1], float(packet[-1])
    weight = from_bytes(packet[-BYTES_PER_VALUE:], packet[:0].float().dtype)
    return packet[:-BYTES_PER_VALUE], float(weight)


def _unpack_row(payload: Tensor, like: Tensor, weight: float, context: RoundContext) -> Tensor:
    """The row in a payload; a payload of weight zero is not read."""
    if not weight > 0:
        return like
    return payload if context.codec is None else context.codec.decode(payload, like, context.ctx)


def part_size(context: RoundContext) -> int:
    """Values in each member's part: whole blocks; the last part may be padded."""
    alignment = _part_alignment(context.codec)
    return -(-context.like_K.numel() // (len(context.members) * alignment)) * alignment


def packet_grain_bytes(codec: Codec | None, value_bytes: int) -> int:
    """A packet can be cut at multiples of this many bytes; without a codec, between any values.

    >>> from coterie.sync.codecs import Int8
    >>> packet_grain_bytes(Int8(), 4), packet_grain_bytes(None, 4)
    (1028, 4)
    """
    return codec.packet_bytes(_part_alignment(codec)) if codec else value_bytes


def _part_alignment(codec: Codec | None) -> int:
    return math.lcm(codec.block, 8) if codec else 1


def _padded_part(vector_K: Tensor, owner: int, context: RoundContext) -> Tensor:
    """The part that a member combines, padded with zeros to the common length."""
    size = part_size(context)
    part = vector_K[owner * size : (owner + 1) * size]
    if part.numel() == size:
        return part
    padded = part.new_zeros(size)
    padded[: part.numel()] = part
    return padded


def _split_payload(payload: Tensor, context: RoundContext) -> list[Tensor]:
    """A payload cut into one for each member's part."""
    num_members = len(context.members)
    if context.codec is None:
        return [_padded_part(payload, owner, context) for owner in range(num_members)]
    size, part_length = context.like_K.numel(), part_size(context)
    part_slices = [
        slice(owner * part_length, (owner + 1) * part_length) for owner in range(num_members)
    ]
    return [context.codec.part(payload, size, where) for where in part_slices]


def _repack_part(part_P: Tensor, memory: Memory, context: RoundContext) -> tuple[Tensor, Memory]:
    """The packet of the combined part, and the residual of shape (K,)."""
    if context.codec is None:
        return part_P, memory
    own_slice = _part_slice(context.members.index(context.own_name), context)
    residual_K = (
        context.like_K.new_zeros(context.like_K.shape) if memory is None else cast("Tensor", memory)
    )
    wanted = part_P[: own_slice.stop - own_slice.start] + residual_K[own_slice]
    packet = context.codec.encode(wanted, context.ctx)
    residual_K = residual_K.clone()
    residual_K[own_slice] = wanted - context.codec.decode(packet, wanted, context.ctx)
    padded = packet.new_zeros(context.codec.packet_bytes(part_size(context)))
    padded[: packet.numel()] = packet
    return padded, residual_K


def _join_parts(packets: Sequence[Tensor], context: RoundContext) -> Tensor:
    """The whole vector from the packets of its parts."""
    vector_K = context.like_K.new_empty(context.like_K.shape)
    for owner, packet in enumerate(packets):
        where = _part_slice(owner, context)
        part = vector_K[where]
        if context.codec is None:
            part.copy_(packet[: part.numel()])
        else:
            num_bytes = context.codec.packet_bytes(part.numel())
            part.copy_(context.codec.decode(packet[:num_bytes], part, context.ctx))
    return vector_K


def _part_slice(owner: int, context: RoundContext) -> slice:
    """The position of a member's part; the last ones may be short or empty."""
    size, num = part_size(context), context.like_K.numel()
    return slice(min(owner * size, num), min((owner + 1) * size, num))
