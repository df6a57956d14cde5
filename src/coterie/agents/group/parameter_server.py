"""The parameter server's run loop, which dispatches packets to the strategy's handler.

Like an agent, it is a generator of effects. It builds no task and runs none of the user's code, and
it knows only the names and shapes of the parameters.
"""

from __future__ import annotations

from typing import Any

from coterie.agents.group.async_params import AsyncParams
from coterie.agents.group.fragment_merger import FragmentMerger
from coterie.agents.group.round_aggregator import RoundAggregator
from coterie.agents.group.served_group import SERVER_CHANNEL, ServedGroup
from coterie.agents.runtime import effects
from coterie.errors import Aborted, CheckpointError, CoterieError
from coterie.training.serialization import unpack_state
from coterie.transport.control.messages import (
    Block,
    Goodbye,
    Hello,
    Membership,
    Rejection,
    RunFailed,
    Stop,
    WhoAreYou,
)

MIN_WAIT_S = 1e-6  # a shorter wait may not advance the clock


class ParameterServer:
    """Serves one group until it is told to stop."""

    def __init__(self, hello: Hello | None = None) -> None:
        self.hello = hello  # as first sent to the coordinator
        self.group = ServedGroup()
        self.rounds, self.async_params = RoundAggregator(self.group), AsyncParams(self.group)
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
        if (
            self.group.active_strategy.exchange.transport != "server"
        ):  # a single agent needs no server
            return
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
            kind, version, round_number = packet["kind"], packet["group_version"], packet["round"]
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
