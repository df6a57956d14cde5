"""Decentralised exchanges, in which each agent averages with a few others.

The shape suffix K stands for the shared values.
"""

from __future__ import annotations

import abc
import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from coterie import combine
from coterie.errors import StrategyError
from coterie.sync.collective_ops import Collective, SendRecv
from coterie.sync.exchange import (
    Exchange,
    LinkSpeed,
    Payload,
    RoundContext,
    SyncResult,
    append_weight,
    sort_by_member,
    split_weight,
)
from coterie.sync.transforms import Memory, is_number
from coterie.types import Layout, Message

if TYPE_CHECKING:
    from torch import Tensor

GRAPHS = ("exponential", "ring", "complete")


class NeighbourExchange(Exchange):
    """An exchange in which each agent receives from a few peers and gets its own result.

    >>> NeighbourExchange.has_consensus
    False
    """

    has_consensus: ClassVar[bool] = False

    @abc.abstractmethod
    def peer_offsets(self, num_members: int, round_number: int) -> tuple[int, ...]:
        """Return the offsets of a round's peers in the circular order of the agents.

        Agent i receives from i − offset and sends to i + offset. The mixing is therefore doubly
        stochastic, and preserves the mean over all agents.
        """

    def member_order(self, members: Sequence[str], round_number: int) -> list[str]:
        """Return the circular order of agents in a round."""
        return sorted(members)

    @abc.abstractmethod
    def mix(self, own_K: Tensor, received: Sequence[Tensor]) -> Tensor:
        """Compute an agent's result from its own payload and those that it received."""

    def combine(self, messages: Sequence[Message]) -> list[Tensor]:
        """Return each agent's result for round 1."""
        return self.synchronize_round(messages, 1)

    def synchronize_round(self, messages: Sequence[Message], round_number: int) -> list[Tensor]:
        """Return each agent's result for a given round."""
        rows = {message.member: message.payload for message in sort_by_member(messages)}
        ordered_members = self.member_order(list(rows), round_number)
        mixed = {}
        for position, member in enumerate(ordered_members):
            received = [
                rows[ordered_members[position - offset]]
                for offset in self.peer_offsets(len(ordered_members), round_number)
            ]
            mixed[member] = self.mix(rows[member], received)
        return [mixed[message.member] for message in messages]

    def synchronize(
        self, own_message: Message, memory: Memory, context: RoundContext
    ) -> Collective[SyncResult]:
        """Send to and receive from each peer, ignoring payloads with a weight of zero."""
        ordered_members = self.member_order(context.members, context.ctx.round)
        position = ordered_members.index(context.own_name)
        received = []
        weights = {context.own_name: own_message.weight}
        for offset in self.peer_offsets(len(ordered_members), context.ctx.round):
            to = ordered_members[(position + offset) % len(ordered_members)]
            origin = ordered_members[position - offset]
            packet = yield SendRecv(
                to, origin, append_weight(own_message.payload, own_message.weight)
            )
            payload, weights[origin] = split_weight(packet)
            received.append(payload if weights[origin] > 0 else own_message.payload)
        # The others count with their planned weights: all of them took part in the round.
        counted_weights = {
            member: weights.get(member, context.weights.get(member, 0.0))
            for member in ordered_members
        }
        return SyncResult(self.mix(own_message.payload, received), counted_weights, memory)

    def price_at(self, payload: Payload, num_members: int, link_speed: LinkSpeed) -> float:
        send_recv_s = link_speed.latency_s + payload.num_bytes / link_speed.bytes_per_s
        return len(self.peer_offsets(num_members, 1)) * send_recv_s


@dataclass(frozen=True, repr=False)
class Gossip(NeighbourExchange):
    """Average the parameters with a few neighbours, as in decentralised SGD (D-PSGD).

    Args:
        graph: `"ring"` averages with both neighbours (Lian et al. 2017). `"exponential"` uses one
            peer per round, at distance 1, 2, 4 and so on (Ying et al. 2021). `"complete"` averages
            with all agents.

    Raises:
        StrategyError: If the graph is unknown.

    >>> import torch
    >>> rows = [Message(name, torch.tensor([float(i)]), 1) for i, name in enumerate("abcd")]
    >>> [float(row) for row in Gossip("exponential").combine(rows)]
    [1.5, 0.5, 1.5, 2.5]
    """

    graph: str = "exponential"

    def __post_init__(self) -> None:
        if self.graph not in GRAPHS:
            raise StrategyError(
                f"The graph in {self} is unknown. Choose one of {', '.join(GRAPHS)}."
            )

    def peer_offsets(self, num_members: int, round_number: int) -> tuple[int, ...]:
        num_others = num_members - 1
        if self.graph == "complete":
            return tuple(range(1, num_members))
        if self.graph == "ring":
            return tuple(dict.fromkeys((1, num_others))) if num_others else ()
        powers = [1 << k for k in range(max(1, num_others.bit_length())) if 1 << k <= num_others]
        return (powers[(round_number - 1) % len(powers)],) if powers else ()

    def mix(self, own_K: Tensor, received: Sequence[Tensor]) -> Tensor:
        return combine.mean([own_K, *received], [1.0] * (1 + len(received)))

    def to_payload(self, delta_K: Tensor, global_params_K: Tensor) -> Tensor:
        """Return the local parameters, since the agents' updates start from different points."""
        return global_params_K - delta_K

    def to_update(self, agreed_K: Tensor, global_params_K: Tensor) -> Tensor:
        return global_params_K - agreed_K


@dataclass(frozen=True, repr=False)
class Pairs(NeighbourExchange):
    """Average with one random peer per round, as in NoLoCo (Kolehmainen et al. 2025).

    Each agent moves by the mean of the two updates, and is also pulled towards the mean of the two
    agents' parameters.

    Args:
        pull: The fraction of the distance to the mean parameters that an agent moves.

    Raises:
        StrategyError: If `pull` is not above 0 and at most 1.

    >>> Pairs().member_order(["a", "b", "c"], 1) == Pairs().member_order(["c", "b", "a"], 1)
    True
    """

    pull: float = 0.5

    def __post_init__(self) -> None:
        if not (is_number(self.pull) and 0 < self.pull <= 1):
            raise StrategyError(
                f"The pull in {self} must be above 0 and at most 1, as in Pairs(0.5)."
            )

    def member_order(self, members: Sequence[str], round_number: int) -> list[str]:
        """Shuffle the agents with the round number as the seed, so that all get the same order."""
        shuffled_members = sorted(members)
        random.Random(round_number).shuffle(shuffled_members)
        return shuffled_members

    def peer_offsets(self, num_members: int, round_number: int) -> tuple[int, ...]:
        return (1,) if num_members > 1 else ()

    def to_payload(self, delta_K: Tensor, global_params_K: Tensor) -> Tensor:
        """Return the update, followed by the parameters that it started from."""
        both = delta_K.new_empty(2 * delta_K.numel())
        both[: delta_K.numel()] = delta_K
        both[delta_K.numel() :] = global_params_K
        return both

    def payload_layout(self, layout: Layout) -> Layout:
        return Layout((*layout.names, *(f"global.{n}" for n in layout.names)), 2 * layout.shapes)

    def mix(self, own_K: Tensor, received: Sequence[Tensor]) -> Tensor:
        mean_K = combine.mean([own_K, *received], [1.0] * (1 + len(received)))
        half = own_K.numel() // 2
        return mean_K[:half] + self.pull * (own_K[half:] - mean_K[half:])
