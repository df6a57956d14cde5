"""The parameter server's run loop, and its synchronous rounds with all agents or a quorum.

Like an agent, it is a generator of effects. It builds no task and runs none of the user's code, and
it knows only the names and shapes of the parameters.

Shape suffixes: K the shared parameters of a round, P private values.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import reduce
from typing import Any

import torch
from torch import Tensor

from coterie.cluster.transport.control.messages import (
    Block,
    Goodbye,
    Hello,
    Membership,
    Rejection,
    RunFailed,
    Stop,
    WhoAreYou,
)
from coterie.errors import Aborted, CheckpointError, CoterieError
from coterie.rounds.agents.group.async_params import AsyncParams
from coterie.rounds.agents.group.fragment_merger import FragmentMerger
from coterie.rounds.agents.group.served_group import SERVER_CHANNEL, ServedGroup
from coterie.rounds.agents.runtime import effects
from coterie.sync.exchange import Reduce
from coterie.training.outliers import ROW_LENGTH, compare
from coterie.training.serialization import unpack_state
from coterie.types import Message, StepContext

MIN_WAIT_S = 1e-6  # a shorter wait may not advance the clock


class ParameterServer:
    """Serves one group until it is told to stop."""

    def __init__(self, hello: Hello | None = None) -> None:
        self.hello = hello  # as first sent to the coordinator
        self.group = ServedGroup()
        self.rounds = RoundAggregator(self.group)
        self.async_params = AsyncParams(self.group)
        self.merger = FragmentMerger(self.group)
        self._early_packets: list[tuple[str, bytes]] = []  # of later memberships or rounds

    @property
    def _holder(self) -> AsyncParams | FragmentMerger:
        """The handler that holds the global parameters of an asynchronous strategy."""
        strategy = self.group.strategy
        return self.merger if strategy and strategy.exchange.merges_fragments else self.async_params

    def run_loop(self) -> effects.EffectGenerator[str]:
        """Serve until told to stop, and return the reason."""
        try:
            while True:
                for event in (yield from self._next_events()):
                    if isinstance(event, Stop):
                        yield effects.SendMessage(Goodbye())
                        return event.reason
                    yield from self._handle_event(event)
        except CoterieError as error:
            yield effects.SendMessage(RunFailed(reason=f"the server: {error}"))
            return str(error)

    def _next_events(self) -> effects.EffectGenerator[list[Any]]:
        """Wait for packets and orders. During a grace window, only urgent orders are received."""
        wait_s = yield from self.merger.close_due_turns()
        if wait_s is None:
            return [(yield effects.ReceiveAny(SERVER_CHANNEL))]
        try:
            return [(yield effects.ReceiveBytes(SERVER_CHANNEL, timeout_s=max(MIN_WAIT_S, wait_s)))]
        except Aborted:
            orders = [(yield effects.ReceiveMessage())]
            while not getattr(orders[-1], "at_once", False):
                orders.append((yield effects.ReceiveMessage()))
            return orders

    def _handle_event(self, event: Any) -> effects.EffectGenerator[None]:
        if isinstance(event, tuple):
            yield from self._handle_packet(*event)
        elif isinstance(event, WhoAreYou) and self.hello is not None:
            for message in (self.hello, *self._holder.sent_reports):
                yield effects.SendMessage(message)
        elif isinstance(event, Membership):
            yield from self._adopt_membership(event)
        elif isinstance(event, Block):
            yield from self._register_block(event)

    def _adopt_membership(self, membership: Membership) -> effects.EffectGenerator[None]:
        self.group.adopt_membership(membership)
        if self._holder.has_params or not membership.is_asynchronous:
            yield self.group.formed_message(self.rounds.closed_round)
        self.rounds.reset()
        yield from self._holder.change_membership()
        yield from self._retry_early_packets()

    def _register_block(self, block: Block) -> effects.EffectGenerator[None]:
        self.group.adopt_strategy(block.strategy)
        if self.group.active_strategy.exchange.transport != "server":
            return  # a single agent needs no server
        for round_number, leases in enumerate(block.rounds, start=block.first_round):
            self.group.leases[round_number] = leases
            self.group.newest_round = max(self.group.newest_round, round_number)
        yield from self._retry_early_packets()

    def _retry_early_packets(self) -> effects.EffectGenerator[None]:
        packets, self._early_packets = self._early_packets, []
        for origin, data in packets:
            yield from self._handle_packet(origin, data)

    def _handle_packet(self, origin: str, data: bytes) -> effects.EffectGenerator[None]:
        group = self.group
        try:
            packet = unpack_state(data)
            kind = packet["kind"]
            version = packet["group_version"]
            round_number = packet["round"]
            is_early = version > group.membership.version or round_number > group.newest_round
            if kind == "pull":
                has_strategy = group.strategy is not None or "offers" not in packet
                is_early = not (
                    has_strategy and (yield from self._holder.handle_pull(origin, packet))
                )
            elif is_early:
                pass
            elif kind == "push":
                yield from self._holder.handle_push(origin, packet)
            elif version == group.membership.version and round_number > self.rounds.closed_round:
                yield from self.rounds.handle_contribution(origin, packet)
            if is_early:
                self._early_packets.append((origin, data))
        except (CheckpointError, KeyError, TypeError, ValueError, AttributeError) as error:
            yield effects.SendMessage(
                Rejection(member=origin, reason=f"It sent a malformed packet: {error!r}")
            )


def _weighed(message: Message, factor: float) -> Message:
    """Return a contribution, or zeros with a negligible weight in place of an outlier."""
    if factor == 1:
        return message
    return Message(message.member, torch.zeros_like(message.payload), message.weight * factor)


class RoundAggregator:
    """Collects the contributions to each round, and sends the result to all agents."""

    def __init__(self, group: ServedGroup) -> None:
        self._group = group
        self.closed_round = 0  # the last one, in this membership
        self._contributions: dict[int, dict[str, Message]] = {}
        self._private_values: dict[int, dict[str, Tensor]] = {}  # see `private_parameters`
        self._missing: dict[int, dict[str, set[str]]] = {}  # see `step.with_missing`
        self._sizes: dict[int, dict[str, Tensor]] = {}  # see `judging.describe`
        self._residual_K: Tensor | None = None  # what compressing the results has left out

    def reset(self) -> None:
        """Start a new membership, in which agents resend the rounds whose results they missed."""
        self._contributions.clear()
        self._private_values.clear()
        self._missing.clear()
        self._sizes.clear()
        self.closed_round = 0

    def handle_contribution(
        self, origin: str, packet: Mapping[str, Any]
    ) -> effects.EffectGenerator[None]:
        """Add an agent's contribution, and close the round if enough have arrived."""
        round_number = packet["round"]
        weight = float(packet["weight"])
        if origin not in self._group.membership.members:
            return
        row, rejection = self._group.decode_row(packet["payload"], round_number, weight)
        if not rejection and row is not None and packet.get("private") is not None:
            rejection = self._store_private_values(origin, round_number, packet["private"])
            row = None if rejection else row
        if rejection:
            yield effects.SendMessage(Rejection(member=origin, reason=rejection))
        round_messages = self._contributions.setdefault(round_number, {})
        round_messages[origin] = (
            Message(origin, packet["payload"], 0.0) if row is None else Message(origin, row, weight)
        )
        names = packet.get("missing")
        missing = set(names if isinstance(names, list) else ()) & set(self._group.layout.names)
        self._missing.setdefault(round_number, {})[origin] = missing
        if isinstance(sizes := packet.get("sizes"), Tensor) and sizes.shape == (ROW_LENGTH,):
            self._sizes.setdefault(round_number, {})[origin] = sizes
        exchange = self._group.active_strategy.exchange
        assert isinstance(exchange, Reduce)
        counted = [message for message in round_messages.values() if message.weight > 0]
        is_complete = round_messages.keys() >= set(self._group.membership.members)
        if is_complete or (exchange.quorum and len(counted) >= exchange.quorum):
            yield from self._close_round(round_number, counted)

    def _store_private_values(self, origin: str, round_number: int, private_P: Any) -> str:
        """Store an agent's private values, and return a reason if they are rejected."""
        round_values = self._private_values.setdefault(round_number, {})
        is_vector = isinstance(private_P, Tensor) and private_P.dim() == 1
        if not (is_vector and private_P.is_floating_point() and bool(private_P.isfinite().all())):
            return "Its private values are not a finite vector."
        if any(private_P.shape != other.shape for other in round_values.values()):
            return f"It sent {private_P.numel()} private values, unlike the other agents."
        round_values[origin] = private_P
        return ""

    def _close_round(
        self, round_number: int, counted: list[Message]
    ) -> effects.EffectGenerator[None]:
        """Combine the contributions and send the result. Later contributions are ignored."""
        sizes = None
        members = self._group.membership.members
        if (known := self._sizes.get(round_number, {})).keys() == set(members):
            sizes = torch.stack([known[name] for name in members])
            factors = dict(zip(members, compare(sizes).factors, strict=True))
            counted = [_weighed(each, factors[each.member]) for each in counted]
        weights = {message.member: message.weight for message in counted}
        error = "No agent produced a finite update."
        payload = torch.zeros(0)
        if counted:
            error = ""
            payload = self._combine(counted, round_number)
        values_by_member = self._private_values.get(round_number, {})
        missing = [self._missing.get(round_number, {}).get(name, set()) for name in weights]
        rows = [values_by_member[name] for name in sorted(weights) if name in values_by_member]
        self.closed_round = round_number
        for past in [n for n in self._group.leases if n <= round_number]:
            del self._group.leases[past]
            self._contributions.pop(past, None)
            self._private_values.pop(past, None)
            self._missing.pop(past, None)
            self._sizes.pop(past, None)
        result = {
            "round": round_number,
            "weights": weights,
            "sizes": sizes,
            "error": error,
            "payload": payload,
            "private": reduce(torch.add, rows) if rows else None,
            "missing": sorted(set.intersection(*missing)) if missing else [],
        }
        for name in members:
            yield self._group.answer(name, result)

    def _combine(self, counted: list[Message], round_number: int) -> Tensor:
        strategy = self._group.active_strategy
        generator = torch.Generator()
        generator.seed()  # nobody may know the noise
        agreed_K = strategy.add_server_noise(
            strategy.exchange.combine(counted)[0], len(counted), generator
        )
        return self._compress_result(agreed_K, round_number)

    def _compress_result(self, agreed_K: Tensor, round_number: int) -> Tensor:
        """Compress a result with the strategy's codec, using error feedback."""
        codec = self._group.active_strategy.downlink_codec
        if codec is None:
            return agreed_K
        if self._residual_K is None or self._residual_K.shape != agreed_K.shape:
            self._residual_K = torch.zeros_like(agreed_K)
        wanted_K = agreed_K + self._residual_K
        ctx = StepContext(round=round_number)
        packet = codec.encode(wanted_K, ctx)
        self._residual_K = wanted_K - codec.decode(packet, wanted_K, ctx)
        return packet
