"""Exchanges: how members' updates are combined, by which transport, and how long that takes.

Legend of shape suffixes: N values of a vector, K of those that are shared, M members.
"""

from __future__ import annotations

import abc
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, ClassVar, Literal, NamedTuple

from coterie.errors import JobError, StrategyError, TrainingError
from coterie.sync.aggregation import AggregationRule, Mean
from coterie.sync.codecs.base import Codec, Pack, Sketch, without_feedback
from coterie.sync.collective_ops import Collective
from coterie.sync.former_names import accepts_former
from coterie.sync.p2p_protocols import (
    packet_grain_bytes,
    reduce_by_gather,
    reduce_by_sum,
    reduce_in_parts,
)
from coterie.sync.round_context import Payload, RoundContext, SyncResult
from coterie.sync.transforms import Memory, Transform, is_count
from coterie.types import BYTES_PER_VALUE

if TYPE_CHECKING:
    from torch import Tensor

    from coterie.types import Layout, Message
    from coterie.world import Link

TransportKind = Literal["peer-to-peer", "server"]
TRANSPORT_OF_ROAD = {"ring": "peer-to-peer", "star": "server"}  # former names, still accepted
MEAN = Mean()
P2P_BANDWIDTH_SHARE = 0.9  # of the probed bandwidth; measured on three and on four slow hosts


class LinkSpeed(NamedTuple):
    """Latency and bandwidth between two members."""

    latency_s: float
    bytes_per_s: float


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
    def meet(self, messages: Sequence[Message]) -> list[Tensor]:
        """The result for the sender of each message, in the order of the messages.

        Payloads are unpacked rows of shape (N,). The result does not depend on the order of
        arrival, to the bit. Its entries may be one and the same tensor, so do not write to them.
        Raises TrainingError for no message, two of one member, or invalid weights.
        """

    @abc.abstractmethod
    def talk(
        self, own_message: Message, memory: Memory, context: RoundContext
    ) -> Collective[SyncResult]:
        """Synchronise by collective operations; the result equals `meet` of all messages.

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

    def passes(self, payload: Payload, num_members: int) -> tuple[float, float]:
        """How many payloads' worth of values each member packs and unpacks."""
        return (1.0, 1.0) if num_members > 1 else (0.0, 0.0)

    @accepts_former(anchor_K="global_params_K")
    def bring(self, delta_K: Tensor, global_params_K: Tensor) -> Tensor:
        """The payload of a member, from its update and the global parameters it started from."""
        return delta_K

    @accepts_former(anchor_K="global_params_K")
    def land(self, agreed_K: Tensor, global_params_K: Tensor) -> Tensor:
        """The result as an update of the member's own global parameters."""
        return agreed_K

    def shown(self, layout: Layout) -> Layout:
        """The layout of a payload, given that of an update."""
        return layout

    def waiting_for(self, num: int) -> Exchange:
        """The same exchange with another quorum, if it has one."""
        return self

    def least(self) -> int:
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
    >>> Reduce().meet(rows)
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
            "transport": transport if road is None else TRANSPORT_OF_ROAD.get(road, road),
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

    def waiting_for(self, num: int) -> Reduce:
        """The same exchange with another quorum, if it has one.

        >>> Reduce(transport="server", quorum=3).waiting_for(2), Reduce().waiting_for(2)
        (Reduce(transport='server', quorum=2), Reduce())
        """
        return replace(self, quorum=num) if self.quorum else self

    def least(self) -> int:
        """As many as the rule needs, and at least the quorum."""
        return max(self.rule.min_members, self.quorum)

    def bound(self, norm: float | None) -> float | None:
        """A mean is no longer than its longest row; other rules give no bound."""
        return norm if self.linear else None

    def weigh(self, weight: float) -> float:
        """The weight in the combination of a member with this many samples or this score."""
        return weight if self.weighted else float(weight > 0)

    def meet(self, messages: Sequence[Message]) -> list[Tensor]:
        """The combination, once for each message."""
        ordered = [m for m in sort_by_member(messages) if m.weight != 0]  # the rule checks the rest
        weight_M = [self.weigh(message.weight) for message in ordered]
        agreed_N = self.rule.combine([message.payload for message in ordered], weight_M)
        return [agreed_N] * len(messages)

    @accepts_former(mine="own_message", room="context")
    def talk(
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

    @accepts_former(pace="link_speed")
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

    def passes(self, payload: Payload, num_members: int) -> tuple[float, float]:
        """Members unpack every gathered packet; in parts, only their own part of each, then all.

        >>> packets = Payload(4_000, summable=False, divisible=True)
        >>> Reduce().passes(packets, 2), Reduce().passes(packets, 4)
        ((1.0, 2.0), (1.25, 2.25))
        """
        if num_members <= 1 or payload.summable or self.transport == "server":
            return super().passes(payload, num_members)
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
