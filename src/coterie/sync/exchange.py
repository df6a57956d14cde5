"""Exchanges, which combine the agents' updates, and the peer-to-peer protocols of `Reduce`.

Every protocol runs on all agents and gives each of them the result of `Exchange.combine`. Messages
carry their weight, so all agents know which of them contributed.

Shape suffixes: N values of a vector, K the shared ones, P those of one part, M agents.
"""

from __future__ import annotations

import abc
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, ClassVar, Literal, NamedTuple, cast

from coterie.all_reduce_cost import choose_all_reduce
from coterie.errors import JobError, StrategyError, TrainingError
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
P2P_BANDWIDTH_SHARE = 0.9  # measured on three and on four slow hosts


@dataclass(frozen=True)
class Payload:
    """The size and the properties of what each agent sends, from which the cost is predicted.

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
        """Return the size of the part that each agent combines, rounded up to whole grains."""
        return -(-self.num_bytes // (num_members * self.grain_bytes)) * self.grain_bytes

    def in_parts(self, num_members: int) -> bool:
        """Return whether exchanging parts twice moves fewer bytes than gathering whole payloads."""
        return self.divisible and 2 * self.part_bytes(num_members) < self.num_bytes


@dataclass(frozen=True)
class RoundContext:
    """The inputs of one exchange. Only `own_name` and `ctx` differ between the agents."""

    own_name: str
    members: tuple[str, ...]  # in the order of their ranks
    weights: Mapping[str, float]  # planned samples of each agent
    like_K: Tensor  # size, dtype and device of the shared vector
    pack: Pack | None
    ctx: StepContext

    @property
    def codec(self) -> Codec | None:
        """The codec, without its error feedback, or None if there is none."""
        pack = without_feedback(self.pack)
        return pack if isinstance(pack, Codec) else None


@dataclass(frozen=True)
class SyncResult:
    """The result of an exchange: the combined vector, each agent's weight, and the next memory."""

    vector_K: Tensor
    weights: Mapping[str, float]
    memory: Memory = None
    private_P: Tensor | None = None  # the sum of the parameters that are not shared


class LinkSpeed(NamedTuple):
    """Latency and bandwidth between two agents."""

    latency_s: float
    bytes_per_s: float


class Exchange(Transform, abc.ABC):
    """The base class of the transforms that combine updates. Every strategy has exactly one.

    >>> isinstance(Reduce(), Exchange)
    True
    """

    has_consensus: ClassVar[bool] = True  # whether all agents get the same result
    asynchronous: ClassVar[bool] = False  # whether each agent synchronises with a server alone
    merges_fragments: ClassVar[bool] = False  # whether that server says which fragment is due
    weighted: bool | Literal["score"] = True  # by samples, not at all, or by a score
    quorum: int = 0  # updates that a round waits for; 0 for all
    coordinatewise: bool = False  # whether parts of a vector can be combined separately
    linear: bool = True  # whether the result is a weighted sum
    transport: TransportKind = "peer-to-peer"

    @abc.abstractmethod
    def combine(self, messages: Sequence[Message]) -> list[Tensor]:
        """Combine decoded updates in memory. The result does not depend on their order.

        Args:
            messages: One message for each agent, with a dense payload of shape (N,).

        Returns:
            The result for the sender of each message. The entries may be the same tensor, so do not
                modify them.

        Raises:
            TrainingError: If there is no message, an agent has several, or a weight is invalid.
        """

    @abc.abstractmethod
    def synchronize(
        self, own_message: Message, memory: Memory, context: RoundContext
    ) -> Collective[SyncResult]:
        """Compute the result of `combine` across the agents by yielding collective operations.

        Args:
            own_message: This agent's payload and weight. A weight of zero contributes nothing.
            memory: The exchange's memory from the previous round.
            context: The agents, their planned weights, and the codec.

        Returns:
            The combined vector, the weights that were counted, and the next memory.

        Raises:
            TrainingError: If no agent contributes.
        """

    def payload_of(
        self, pack: Pack | None, num_bytes: int, value_bytes: int = BYTES_PER_VALUE
    ) -> Payload:
        """Describe whether payloads of this size can be summed, combined in parts, or only
        gathered.

        >>> Reduce().payload_of(None, 400)
        Payload(num_bytes=400, summable=True, divisible=False, grain_bytes=1, num_sums=1)
        """
        inner_pack = without_feedback(pack)
        codec = inner_pack if isinstance(inner_pack, Codec) else None
        if self.linear and isinstance(inner_pack, Sketch):
            return Payload(num_bytes, summable=True, num_sums=inner_pack.num_sums)
        if self.linear and pack is None:
            return Payload(num_bytes, summable=True)
        is_divisible = pack is None or (codec is not None and codec.divisible)
        if self.coordinatewise and is_divisible:
            grain_bytes = packet_grain_bytes(codec, value_bytes)
            return Payload(num_bytes, summable=False, divisible=True, grain_bytes=grain_bytes)
        return Payload(num_bytes, summable=False)

    def price(self, payload: Payload, num_members: int, links: Sequence[Link]) -> float:
        """Predict the seconds that an exchange takes over `links`, which is 0 for a single agent.

        Raises:
            JobError: If an agent has no link.
        """
        if num_members <= 1:
            return 0.0
        return self.price_at(payload, num_members, bottleneck_speed(links, num_members))

    @abc.abstractmethod
    def price_at(self, payload: Payload, num_members: int, link_speed: LinkSpeed) -> float:
        """Predict the seconds that an exchange among several agents takes at this link speed."""

    def codec_passes(self, payload: Payload, num_members: int) -> tuple[float, float]:
        """Return how many whole payloads each agent encodes and decodes in a round."""
        if num_members <= 1:
            return 0.0, 0.0
        return 1.0, 1.0

    def to_payload(self, delta_K: Tensor, global_params_K: Tensor) -> Tensor:
        """Return what an agent sends, given its update and the parameters that it started from."""
        return delta_K

    def to_update(self, agreed_K: Tensor, global_params_K: Tensor) -> Tensor:
        """Convert the result into an update of the agent's global parameters."""
        return agreed_K

    def payload_layout(self, layout: Layout) -> Layout:
        """Return the layout of the payload for an update with this layout."""
        return layout

    def with_quorum(self, num: int) -> Exchange:
        """Return this exchange with a quorum of `num`, or unchanged if it has no quorum."""
        return self

    def required_members(self) -> int:
        """Return the smallest number of agents that this exchange works with."""
        return 1


@dataclass(frozen=True, repr=False)
class Reduce(Exchange):
    """Give all agents the same combination of their updates, by default the weighted mean.

    Between peers, a dense mean is an all-reduce. Compressed updates are either gathered by all
    agents, or each agent combines one part of them and sends it to the others, whichever moves
    fewer bytes.

    Args:
        rule: The aggregation rule, such as `Median()`.
        weighted: True weights each update by its samples, and False weights all equally. `"score"`
            weights it by exp(-loss) on the samples that the agent has just trained on.
        transport: `"peer-to-peer"`, or `"server"` to combine on a parameter server.
        quorum: The number of updates that the server waits for, or 0 for all. The samples of the
            other agents are trained on again (backup workers, Chen et al. 2016).

    Raises:
        StrategyError: If an argument is invalid, or a quorum is given without a server.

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

    def __post_init__(self) -> None:
        if not isinstance(self.rule, AggregationRule):
            raise StrategyError(
                f"{self.rule!r} is not an aggregation rule. Write, for example, "
                "Reduce(TrimmedMean(1)), or Reduce() for the mean."
            )
        if not isinstance(self.weighted, bool) and self.weighted != "score":
            raise StrategyError(
                f'In {self}, `weighted` must be True, False or "score". Leave it out to weight by '
                "samples."
            )
        if self.transport not in ("peer-to-peer", "server"):
            raise StrategyError(f'In {self}, `transport` must be "peer-to-peer" or "server".')
        if not is_count(self.quorum + 1) or (self.quorum and self.transport != "server"):
            raise StrategyError(
                f"The quorum in {self} must be a positive integer and needs a parameter server, "
                'as in Reduce(transport="server", quorum=3).'
            )

    @property
    def linear(self) -> bool:  # type: ignore[override]
        """Whether the rule is a weighted sum."""
        return self.rule.linear

    @property
    def coordinatewise(self) -> bool:  # type: ignore[override]
        """Whether each value of the result depends on its own column only."""
        return self.rule.coordinatewise

    def with_quorum(self, num: int) -> Reduce:
        """Return this exchange with a quorum of `num`, or unchanged if it has no quorum.

        >>> Reduce(transport="server", quorum=3).with_quorum(2), Reduce().with_quorum(2)
        (Reduce(transport='server', quorum=2), Reduce())
        """
        return replace(self, quorum=num) if self.quorum else self

    def required_members(self) -> int:
        return max(self.rule.min_members, self.quorum)

    def bound(self, norm: float | None) -> float | None:
        """Return `norm` for a mean, which is no longer than its longest row, or else None."""
        return norm if self.linear else None

    def weigh(self, weight: float) -> float:
        """Return the weight in the combination for an agent's number of samples or score."""
        if self.weighted:
            return weight
        return float(weight > 0)

    def combine(self, messages: Sequence[Message]) -> list[Tensor]:
        ordered = [m for m in sort_by_member(messages) if m.weight != 0]  # the rule checks the rest
        weight_M = [self.weigh(message.weight) for message in ordered]
        agreed_N = self.rule.combine([message.payload for message in ordered], weight_M)
        return [agreed_N] * len(messages)

    def synchronize(
        self, own_message: Message, memory: Memory, context: RoundContext
    ) -> Collective[SyncResult]:
        vector = own_message.payload
        payload = self.payload_of(context.pack, vector.nbytes, vector.itemsize)
        if payload.summable:
            return (yield from reduce_by_sum(self, own_message, context))
        if payload.in_parts(len(context.members)):
            return (yield from reduce_in_parts(self, own_message, memory, context))
        return (yield from reduce_by_gather(self, own_message, context))

    def price_at(self, payload: Payload, num_members: int, link_speed: LinkSpeed) -> float:
        """Predict the seconds of an exchange from the latency L, the bandwidth B and the size S.

        An agent sends to all others at once. Gathering takes L + (n−1)·S/B, and an exchange in
        parts takes 2·L + 2(n−1)/n·S/B, where B is 90 % of the slowest link's bandwidth. An
        all-reduce takes the shorter of these, and a sketch needs several. A server takes
        2·(L + S/B) at the full bandwidth.

        >>> link_speed = LinkSpeed(latency_s=0.5, bytes_per_s=1000.0)
        >>> Reduce().price_at(Payload(900, summable=True), 2, link_speed)
        1.5
        >>> Reduce().price_at(Payload(90, summable=False), 2, link_speed)
        0.6
        """
        latency_s = link_speed.latency_s
        num_others = num_members - 1
        if self.transport == "server":
            return 2 * (latency_s + payload.num_bytes / link_speed.bytes_per_s)
        bytes_per_s = P2P_BANDWIDTH_SHARE * link_speed.bytes_per_s
        if payload.summable:
            sum_bytes = payload.num_bytes / payload.num_sums
            plan = choose_all_reduce(sum_bytes, num_members, 2 * latency_s, bytes_per_s)
            return payload.num_sums * plan.seconds
        if payload.in_parts(num_members):
            return 2 * (latency_s + num_others * payload.part_bytes(num_members) / bytes_per_s)
        return latency_s + num_others * payload.num_bytes / bytes_per_s

    def codec_passes(self, payload: Payload, num_members: int) -> tuple[float, float]:
        """Count the codec's work. An exchange in parts decodes less than gathering does.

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
    """Sort messages by the agent's name, so that the order of arrival has no effect.

    >>> sort_by_member([])
    []
    """
    counts = Counter(message.member for message in messages)
    duplicates = sorted(member for member, num in counts.items() if num > 1)
    if duplicates:
        raise TrainingError(
            f"Several messages came from {', '.join(duplicates)}. Give every agent its own name."
        )
    return sorted(messages, key=lambda message: message.member)


def bottleneck_speed(links: Sequence[Link], num_members: int) -> LinkSpeed:
    """Return the largest latency and the smallest bandwidth of links that reach all agents."""
    reached = {end for link in links for end in (link.a, link.b)}
    if len(reached) < num_members:
        raise JobError(
            f"The links reach only {len(reached)} of {num_members} agents "
            f"({', '.join(sorted(reached)) or 'none'}). Measure the links of the others first."
        )
    for link in links:
        if not (math.isfinite(link.latency_s) and link.latency_s >= 0):
            raise JobError(
                f"The latency between {link.a} and {link.b} is invalid: {link.latency_s} s. "
                "Measure it again, or leave one of them out."
            )
        if not link.bytes_per_s > 0:
            raise JobError(
                f"The bandwidth between {link.a} and {link.b} is invalid: {link.bytes_per_s} "
                "bytes/s. Measure it again, or leave one of them out."
            )
    return LinkSpeed(max(link.latency_s for link in links), min(link.bytes_per_s for link in links))


class NoContributions(TrainingError):
    """No agent has a weight above zero in this round. It is raised on all of them."""


def _check_contributions(weights: Mapping[str, float]) -> None:
    """Raise NoContributions if all weights are zero."""
    if not any(weights.values()):
        raise NoContributions(
            "No agent produced a finite update. Lower the learning rate, or check the data for "
            "invalid samples."
        )


def reduce_by_sum(
    exchange: Reduce, own_message: Message, context: RoundContext
) -> Collective[SyncResult]:
    """Compute a weighted mean with one all-reduce, which also carries the agents' weights.

    Each agent scales its vector by its share of the planned weight, and appends one slot for each
    agent, of which it fills only its own. The sum therefore holds the mean and all weights. If the
    weights differ from the plan, as when an agent skips the round, the mean is rescaled.

    The all-reduce works on a copy, so `own_message` can be sent again after an abort.
    """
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
        row[:size] = -0.0  # adding it changes nothing, not even the sign of a zero
    total = yield AllReduce(row)
    weight_M = total[size:].tolist()
    received_weights = dict(zip(context.members, weight_M, strict=True))
    _check_contributions(received_weights)
    vector_K = total[:size]
    if abs(sum(weight_M) - planned_weight) > 1e-6 * planned_weight:
        vector_K = vector_K * (planned_weight / sum(weight_M))  # a planned agent is missing
    return SyncResult(vector_K, received_weights)


def reduce_by_gather(
    exchange: Reduce, own_message: Message, context: RoundContext
) -> Collective[SyncResult]:
    """Gather all packets on every agent, and combine them there."""
    packets = yield AllGather(append_weight(own_message.payload, own_message.weight))
    messages = []
    for member, packet in zip(context.members, packets, strict=True):
        payload, weight = split_weight(packet)
        messages.append(
            Message(member, _unpack_row(payload, context.like_K, weight, context), weight)
        )
    received_weights = {message.member: message.weight for message in messages}
    _check_contributions(received_weights)
    return SyncResult(exchange.combine(messages)[0], received_weights)


def reduce_in_parts(
    exchange: Reduce, own_message: Message, memory: Memory, context: RoundContext
) -> Collective[SyncResult]:
    """Let agent j combine part j of all vectors, encode the result, and send it to all.

    The memory is the error of this second encoding, which agent j adds to its next result.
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
    _check_contributions(received_weights)
    packet, memory = _repack_part(exchange.combine(messages)[0], memory, context)
    packets = yield AllGather(packet)
    return SyncResult(_join_parts(packets, context), received_weights, memory)


def reduce_by_sketch(
    exchange: Reduce,
    sketch: Sketch,
    own_message: Message,
    memory: Memory,
    layout: Layout,
    context: RoundContext,
) -> Collective[SyncResult]:
    """All-reduce the weights, and then run the sketch's own all-reduces."""
    own_weight_M = own_message.payload.new_zeros(len(context.members))
    own_weight_M[context.members.index(context.own_name)] = exchange.weigh(own_message.weight)
    weight_M = (yield AllReduce(own_weight_M)).tolist()
    received_weights = dict(zip(context.members, weight_M, strict=True))
    _check_contributions(received_weights)
    share = exchange.weigh(own_message.weight) / sum(weight_M)
    if own_message.weight > 0:
        vector_K = own_message.payload
    else:
        vector_K = own_message.payload.new_zeros(own_message.payload.shape)
    vector_K, memory = yield from sketch.synchronize(vector_K, share, memory, layout, context.ctx)
    return SyncResult(vector_K, received_weights, memory)


def append_weight(payload: Tensor, weight: float) -> Tensor:
    """Append a weight to a payload, as bytes to a packet or as a value to a dense vector.

    >>> import torch
    >>> append_weight(torch.tensor([1.0, 2.0]), 3.0)
    tensor([1., 2., 3.])
    """
    size = payload.numel()
    if payload.is_floating_point():
        packet = payload.new_empty(size + 1)
        packet[size:] = weight
    else:
        packet = payload.new_empty(size + BYTES_PER_VALUE)
        packet[size:] = as_bytes(payload[:0].float().new_tensor([weight]))
    packet[:size] = payload
    return packet


def split_weight(packet: Tensor) -> tuple[Tensor, float]:
    """Split a payload from the weight that `append_weight` added.

    >>> import torch
    >>> split_weight(append_weight(torch.tensor([7], dtype=torch.uint8), 0.5))
    (tensor([7], dtype=torch.uint8), 0.5)
    """
    if packet.is_floating_point():
        return packet[:-1], float(packet[-1])
    weight = from_bytes(packet[-BYTES_PER_VALUE:], packet[:0].float().dtype)
    return packet[:-BYTES_PER_VALUE], float(weight)


def _unpack_row(payload: Tensor, like: Tensor, weight: float, context: RoundContext) -> Tensor:
    """Decode a payload. One with a weight of zero is not read."""
    if not weight > 0:
        return like
    if context.codec is None:
        return payload
    return context.codec.decode(payload, like, context.ctx)


def part_size(context: RoundContext) -> int:
    """Return the number of values in each agent's part, rounded up to whole blocks."""
    alignment = _part_alignment(context.codec)
    return -(-context.like_K.numel() // (len(context.members) * alignment)) * alignment


def packet_grain_bytes(codec: Codec | None, value_bytes: int) -> int:
    """Return the number of bytes at whose multiples a payload can be cut.

    >>> from coterie.sync.codecs import Int8
    >>> packet_grain_bytes(Int8(), 4), packet_grain_bytes(None, 4)
    (1028, 4)
    """
    if not codec:
        return value_bytes
    return codec.packet_bytes(_part_alignment(codec))


def _part_alignment(codec: Codec | None) -> int:
    return math.lcm(codec.block, 8) if codec else 1


def _padded_part(vector_K: Tensor, owner: int, context: RoundContext) -> Tensor:
    """Return the part that an agent combines, padded with zeros to the common length."""
    size = part_size(context)
    part = vector_K[owner * size : (owner + 1) * size]
    if part.numel() == size:
        return part
    padded = part.new_zeros(size)
    padded[: part.numel()] = part
    return padded


def _split_payload(payload: Tensor, context: RoundContext) -> list[Tensor]:
    """Split a payload into one payload for each agent's part."""
    num_members = len(context.members)
    if context.codec is None:
        return [_padded_part(payload, owner, context) for owner in range(num_members)]
    size = context.like_K.numel()
    part_length = part_size(context)
    part_slices = [
        slice(owner * part_length, (owner + 1) * part_length) for owner in range(num_members)
    ]
    return [context.codec.part(payload, size, where) for where in part_slices]


def _repack_part(part_P: Tensor, memory: Memory, context: RoundContext) -> tuple[Tensor, Memory]:
    """Encode the combined part, and return its packet and the residual of shape (K,)."""
    if context.codec is None:
        return part_P, memory
    own_slice = _part_slice(context.members.index(context.own_name), context)
    if memory is None:
        residual_K = context.like_K.new_zeros(context.like_K.shape)
    else:
        residual_K = cast("Tensor", memory)
    wanted = part_P[: own_slice.stop - own_slice.start] + residual_K[own_slice]
    packet = context.codec.encode(wanted, context.ctx)
    residual_K = residual_K.clone()
    residual_K[own_slice] = wanted - context.codec.decode(packet, wanted, context.ctx)
    padded = packet.new_zeros(context.codec.packet_bytes(part_size(context)), device="cpu")
    padded[: packet.numel()] = packet.cpu()
    return padded, residual_K


def _join_parts(packets: Sequence[Tensor], context: RoundContext) -> Tensor:
    """Decode the packets of all parts into one vector."""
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
    """Return the position of an agent's part. The last parts may be short or empty."""
    size = part_size(context)
    num = context.like_K.numel()
    return slice(min(owner * size, num), min((owner + 1) * size, num))
