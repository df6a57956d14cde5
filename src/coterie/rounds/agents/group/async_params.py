"""The parameter server's side of `Push`: it holds the global parameters and waits for no agent.

Shape suffixes: N trainable parameters, K the shared part of them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from coterie.cluster.transport.control.messages import Rejection, RoundReport
from coterie.rounds.agents.group.served_group import ServedGroup
from coterie.rounds.agents.runtime import effects
from coterie.sync import fragments
from coterie.sync.async_server import Push
from coterie.sync.transforms import apply_transforms
from coterie.types import StepContext

PushVerdict = tuple[int, bool]  # the round of a push, and whether it counts
NUM_KEPT_VERDICTS = 16  # per agent; every agent keeps a copy in case the server dies
MAX_KEPT_REPORTS = 4096  # kept for a restarted coordinator


class AsyncParams:
    """The global parameters, which agents pull and push their updates to."""

    def __init__(self, group: ServedGroup) -> None:
        self._group = group
        self.params_N: Tensor | None = None
        self.version = 0
        self.sent_reports: deque[RoundReport] = deque(maxlen=MAX_KEPT_REPORTS)
        self._memory: tuple[Any, ...] = ()  # of the strategy's transforms
        self._offers: dict[str, Mapping[str, Any]] = {}  # by agent, until there are parameters
        self._push_verdicts: dict[str, list[PushVerdict]] = {}  # by agent, the newest
        self._num_answers = 0
        self._member_copies: dict[str, tuple[int, Tensor]] = {}  # see `_params_change`

    @property
    def has_params(self) -> bool:
        """Whether the server holds the global parameters yet."""
        return self.params_N is not None

    def change_membership(self) -> effects.EffectGenerator[None]:
        """Forget the copies of excluded agents, and stop waiting for their offers."""
        members = set(self._group.membership.members)
        self._member_copies = {k: v for k, v in self._member_copies.items() if k in members}
        yield from self._restore_params()

    def handle_pull(self, origin: str, packet: Mapping[str, Any]) -> effects.EffectGenerator[bool]:
        """Send the global parameters or record an offer. Return False if the pull is too early."""
        if self.params_N is not None:
            yield self._group.answer(origin, {"round": 0, **self._full_params(origin)})
        elif "vector" in packet:
            self._offers[origin] = packet
            yield from self._restore_params()
        else:
            return False
        return True

    def _restore_params(self) -> effects.EffectGenerator[None]:
        """Adopt the newest parameters that an agent holds, once all agents have offered theirs.

        A push that is part of these parameters counts, even if its agent was never told so. Any
        other push that the previous server applied is still held by its agent, which sends it
        again.
        """
        members = set(self._group.membership.members)  # none before the first membership
        if self.params_N is not None or not members or not self._offers.keys() >= members:
            return
        offers, self._offers = self._offers, {}
        valid_offers = {name: offer for name, offer in offers.items() if self._is_valid(offer)}
        for name in offers.keys() - valid_offers.keys():
            reason = "It offered invalid global parameters."
            yield effects.SendMessage(Rejection(member=name, reason=reason))
        if not valid_offers:
            return
        newest = max(valid_offers, key=lambda name: (valid_offers[name]["version"], name))
        offer = valid_offers[newest]
        self.params_N, self.version = offer["vector"], max(0, offer["version"])
        self._push_verdicts = {
            name: [(int(n), bool(is_counted)) for n, is_counted in verdicts]
            for name, verdicts in offer["push_verdicts"].items()
        }
        for name, verdicts in self._push_verdicts.items():
            for round_number, is_counted in verdicts:
                yield effects.SendMessage(self._group.push_report(name, round_number, is_counted))
        yield self._group.formed_message(0)
        for name in offers:
            yield self._group.answer(name, {"round": 0, **self._full_params(name)})

    def _is_valid(self, offer: Mapping[str, Any]) -> bool:
        """Return whether an offer is plausible. It cannot contain more pushes than rounds exist."""
        vector_N = offer["vector"]
        size = self._group.layout.size
        fits = isinstance(vector_N, Tensor) and vector_N.shape == (size,)
        is_possible = offer["version"] <= self._group.newest_round
        return fits and bool(vector_N.isfinite().all()) and is_possible

    def handle_push(self, origin: str, packet: Mapping[str, Any]) -> effects.EffectGenerator[None]:
        """Apply an agent's update, unless it is void or too old, and send the new parameters."""
        round_number = packet["round"]
        newest_answered, was_counted = self._push_verdicts.get(origin, [(0, False)])[-1]
        if round_number < newest_answered or self.params_N is None:
            return  # the push is outdated, or it will be repeated
        if round_number == newest_answered:  # its response was lost
            params = self._full_params(origin)
            yield self._verdict(origin, round_number, was_counted, params)
            return
        if reason := self._group.lease_problem(origin, round_number):
            yield effects.SendMessage(Rejection(member=origin, reason=reason))
            return
        row, rejection = self._group.decode_row(
            packet["payload"], round_number, float(packet["weight"])
        )
        if rejection:
            yield effects.SendMessage(Rejection(member=origin, reason=rejection))
        staleness = max(0, self.version - packet["base_version"])
        is_counted = row is not None and self._is_current(origin, round_number, staleness)
        if row is not None and is_counted:
            self._apply_push(row, round_number, staleness, packet["num_steps"])
        self._group.leases.pop(round_number, None)
        self._push_verdicts.setdefault(origin, []).append((round_number, is_counted))
        del self._push_verdicts[origin][:-NUM_KEPT_VERDICTS]
        self.sent_reports.append(self._group.push_report(origin, round_number, is_counted))
        yield effects.SendMessage(self.sent_reports[-1])
        params = self._params_change(origin, packet["last_answer"])
        yield self._verdict(origin, round_number, is_counted, params)

    def _is_current(self, origin: str, round_number: int, staleness: int) -> bool:
        exchange = self._group.active_strategy.exchange
        assert isinstance(exchange, Push)
        is_valid = self._group.is_leased_to_member(origin, round_number)
        return is_valid and staleness <= exchange.max_staleness

    def _apply_push(self, row_K: Tensor, round_number: int, staleness: int, num_steps: int) -> None:
        strategy = self._group.active_strategy
        layout = self._group.layout
        assert self.params_N is not None
        if not self._memory:
            self._memory = strategy.init(layout, self.params_N)
        ctx = StepContext(round=round_number, num_steps=num_steps, staleness=staleness)
        start = strategy.post_exchange_index
        update_K, new_memory = apply_transforms(
            strategy.transforms[start:], row_K, self._memory[start:], ctx
        )
        self._memory = (*self._memory[:start], *new_memory)
        shared = strategy.shared(layout, round_number)
        new_params_K = fragments.take(self.params_N, layout, shared) - update_K
        self.params_N = fragments.put(self.params_N, new_params_K, layout, shared)
        self.version += 1

    def _verdict(
        self, origin: str, round_number: int, is_counted: bool, params: Mapping[str, Any]
    ) -> effects.SendBytes:
        answer = {"round": round_number, "is_counted": is_counted, **params}
        return self._group.answer(origin, answer)

    def _full_params(self, origin: str) -> dict[str, Any]:
        """Return the global parameters, with what an agent needs to offer them to a new server."""
        assert self.params_N is not None
        self._num_answers += 1
        self._member_copies[origin] = (self._num_answers, self.params_N.clone())
        verdicts = {name: list(map(list, v)) for name, v in self._push_verdicts.items()}
        fields = {"version": self.version, "answer": self._num_answers, "push_verdicts": verdicts}
        return {**fields, "payload": self.params_N}

    def _params_change(self, origin: str, last_answer: int) -> dict[str, Any]:
        """Return the compressed change since the last response that an agent received.

        If a response was lost, the parameters are sent in full.
        """
        answer_number, member_copy_N = self._member_copies.get(origin, (0, None))
        fields = self._full_params(origin)
        codec = self._group.active_strategy.downlink_codec
        if codec is None or member_copy_N is None or answer_number != last_answer:
            return fields
        ctx = StepContext(round=self.version)
        packet = codec.encode(fields["payload"] - member_copy_N, ctx)
        new_copy_N = member_copy_N + codec.decode(packet, member_copy_N, ctx)
        self._member_copies[origin] = (self._num_answers, new_copy_N)
        return {**fields, "payload": packet}
