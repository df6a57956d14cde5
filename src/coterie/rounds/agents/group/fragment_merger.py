"""The parameter server's side of `Merge`: it merges fragments with a quorum and a grace window.

The shape suffix F stands for the parameters of a fragment.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any, NamedTuple

from torch import Tensor

from coterie.cluster.transport.control.messages import Rejection, RoundReport
from coterie.rounds.agents.group.async_params import MAX_KEPT_REPORTS
from coterie.rounds.agents.group.served_group import ServedGroup
from coterie.rounds.agents.runtime import effects
from coterie.sync import fragments
from coterie.sync.async_server import Merge, partial_step
from coterie.sync.strategy import Strategy
from coterie.types import Layout, Message, StepContext

NUM_KEPT_VERDICTS = 4  # per agent; every agent keeps a copy in case the server dies
MAX_SLACK_S = 60.0  # a limit, because the coordinator's orders wait during a window
MAX_WEIGHT = 1e30  # so that sums of weights stay finite


class FragmentCopy(NamedTuple):
    """An agent's copy of a fragment, from which a new server can continue."""

    params_F: Tensor
    version: int  # the number of merges that it contains
    verdicts: dict[str, list[tuple[int, bool]]]  # by agent: a push's round, and whether it counts

    @classmethod
    def read(cls, fields: Mapping[str, Any]) -> FragmentCopy:
        """Read an offer from a packet."""
        verdicts = {
            name: [(int(n), bool(is_counted)) for n, is_counted in each]
            for name, each in fields["verdicts"].items()
            if each
        }
        return cls(fields["vector"], int(fields["version"]), verdicts)


class HeldFragment:
    """One fragment of the global parameters, with its pushes and each agent's copy of it."""

    def __init__(self, strategy: Strategy, layout: Layout, offer: FragmentCopy) -> None:
        self.params_F = offer.params_F
        self.verdicts = offer.verdicts
        self.version = max(0, offer.version)
        self._strategy = strategy
        self._outer = strategy.transforms[strategy.post_exchange_index :]
        self._memory = tuple(transform.init(layout, self.params_F) for transform in self._outer)
        self._weights: dict[str, float] = {}  # of each agent's last update
        self._member_copies: dict[str, tuple[int, Tensor]] = {}  # by the number of a response
        self._num_answers = 0

    def merge(self, updates: Sequence[Message], members: Collection[str]) -> None:
        """Take a partial outer step, in proportion to these updates' share of all samples."""
        weights = [update.weight for update in updates]
        self._weights |= {update.member: update.weight for update in updates}
        absent = set(members) - {update.member for update in updates}
        absent_weight = sum(self._weights.get(name, fmean(weights)) for name in sorted(absent))
        share = sum(weights) / (sum(weights) + absent_weight)
        mean_F = self._strategy.exchange.combine(updates)[0]
        step_F, self._memory = partial_step(self._outer, mean_F, self._memory, share)
        self.params_F = self.params_F - step_F
        self.version += 1

    def note_verdict(self, name: str, round_number: int, is_counted: bool) -> None:
        """Remember whether a push counts."""
        self.verdicts.setdefault(name, []).append((round_number, is_counted))
        del self.verdicts[name][:-NUM_KEPT_VERDICTS]

    def keep_only(self, members: Collection[str]) -> None:
        """Forget the copies of agents that have left."""
        self._member_copies = {k: v for k, v in self._member_copies.items() if k in members}

    def answer(self, name: str, last_answer: int = 0) -> dict[str, Any]:
        """Return the compressed change since the agent's last response, or else all values."""
        self._num_answers += 1
        payload = self.params_F
        codec = self._strategy.downlink_codec
        if codec is not None:
            number, copy_F = self._member_copies.get(name, (0, None))
            if copy_F is not None and number == last_answer:
                ctx = StepContext(round=self._num_answers)
                payload = codec.encode(self.params_F - copy_F, ctx)
                copy_F = copy_F + codec.decode(payload, copy_F, ctx)
            else:
                copy_F = self.params_F
            self._member_copies[name] = (self._num_answers, copy_F)
        verdicts = {member: list(map(list, each)) for member, each in self.verdicts.items()}
        fields = {"version": self.version, "answer": self._num_answers, "verdicts": verdicts}
        return {**fields, "payload": payload}


@dataclass(frozen=True)
class Arrival:
    """A push that has been neither accepted nor rejected yet."""

    member: str
    round: int
    turn: int
    last_answer: int  # the last response about this fragment that the agent received
    at_s: float
    slack_s: float  # until the agent needs the result
    num_samples: int
    loss: float
    update: Message | None  # None if it cannot count


class FragmentMerger:
    """Collects the pushes of each turn, merges them, and responds to their agents."""

    def __init__(self, group: ServedGroup) -> None:
        self._group = group
        self.parts: list[HeldFragment] = []  # none until agents have offered theirs
        self.sent_reports: deque[RoundReport] = deque(maxlen=MAX_KEPT_REPORTS)
        self._merged_turn = 0
        self._open_turns: dict[int, list[Arrival]] = {}
        self._last_pushes: dict[str, tuple[int, int]] = {}  # by agent: round and turn
        self._pulls: dict[str, Mapping[str, Any]] = {}  # by agent, until there are parameters

    @property
    def has_params(self) -> bool:
        """Whether the server holds the global parameters yet."""
        return bool(self.parts)

    @property
    def _exchange(self) -> Merge:
        exchange = self._group.active_strategy.exchange
        assert isinstance(exchange, Merge)
        return exchange

    def change_membership(self) -> effects.EffectGenerator[None]:
        """Reject the open pushes of excluded agents, whose samples go to other agents."""
        members = set(self._group.membership.members)
        self._last_pushes = {k: v for k, v in self._last_pushes.items() if k in members}
        for part in self.parts:
            part.keep_only(members)
        for turn, arrivals in list(self._open_turns.items()):
            self._open_turns[turn] = [each for each in arrivals if each.member in members]
            if not self._open_turns[turn]:
                del self._open_turns[turn]
            yield from self._conclude([a for a in arrivals if a.member not in members], False)
        yield from self._restore_params()

    # -- pulls ------------------------------------------------------------------------------------

    def handle_pull(self, origin: str, packet: Mapping[str, Any]) -> effects.EffectGenerator[bool]:
        """Send all fragments or record an offer. Return False if the pull is too early."""
        if self.parts:
            yield self._all_fragments(origin, packet)
        elif "offers" in packet:
            is_valid = self._is_valid(packet)
            self._pulls[origin] = {  # parsed now, so that a malformed offer affects only its sender
                "ticket": packet["ticket"],
                "answers": [0] * len(self._layouts()),
                "merged_turn": int(packet["merged_turn"]),
                "offers": [FragmentCopy.read(each) for each in packet["offers"] if is_valid],
            }
            if not is_valid:
                reason = "It offered invalid global parameters."
                yield effects.SendMessage(Rejection(member=origin, reason=reason))
            yield from self._restore_params()
        else:
            return False
        return True

    def _all_fragments(self, name: str, pull: Mapping[str, Any]) -> effects.SendBytes:
        """Send all fragments. They are uncompressed if no agent is training, as at the end of a
        run.
        """
        last_answers = pull["answers"] if any(self._working_members()) else [0] * len(self.parts)
        parts = [p.answer(name, n) for p, n in zip(self.parts, last_answers, strict=True)]
        fields = {"round": 0, "ticket": pull["ticket"], "merged_turn": self._merged_turn}
        return self._group.answer(name, {**fields, "fragments": parts})

    def _layouts(self) -> tuple[Layout, ...]:
        return fragments.split(self._group.layout, self._group.active_strategy.num_fragments)

    def _is_valid(self, pull: Mapping[str, Any]) -> bool:
        """Return whether offers are plausible. Merges cannot outnumber the leased rounds."""
        offers = pull["offers"]
        layouts = self._layouts()
        return len(offers) in (0, len(layouts)) and all(
            isinstance(offer["vector"], Tensor)
            and offer["vector"].shape == (layout.size,)
            and bool(offer["vector"].isfinite().all())
            and offer["version"] <= self._group.newest_round
            for offer, layout in zip(offers, layouts, strict=False)
        )

    def _restore_params(self) -> effects.EffectGenerator[None]:
        """Adopt the newest copy of each fragment, once all agents have offered theirs.

        A push that is part of that copy counts, even if its agent was never told so. Any other push
        is sent again.
        """
        offering = [pull for _, pull in sorted(self._pulls.items()) if pull["offers"]]
        if not offering or not self._pulls.keys() >= set(self._group.membership.members):
            return
        copies = zip(*(pull["offers"] for pull in offering), strict=True)
        self.parts = [
            HeldFragment(self._group.active_strategy, part, max(each, key=lambda o: o.version))
            for part, each in zip(self._layouts(), copies, strict=True)
        ]
        self._merged_turn = max(pull["merged_turn"] for pull in offering)
        pulls, self._pulls = self._pulls, {}
        for part in self.parts:
            for name, verdicts in part.verdicts.items():
                for round_number, is_counted in verdicts:
                    self.sent_reports.append(
                        self._group.push_report(name, round_number, is_counted)
                    )
                    yield effects.SendMessage(self.sent_reports[-1])
        yield self._group.formed_message(0)
        for name, pull in pulls.items():
            yield self._all_fragments(name, pull)

    # -- pushes -----------------------------------------------------------------------------------

    def handle_push(self, origin: str, packet: Mapping[str, Any]) -> effects.EffectGenerator[None]:
        """Add an agent's update to its turn, unless it is void, too old or known already."""
        round_number = int(packet["round"])
        turn = int(packet["turn"])
        if not self.parts or any(a.member == origin for a in self._arrivals_like(turn)):
            return  # it is sent again, or its response is still to come
        newest_answered, was_counted = self._part(turn).verdicts.get(origin, [(0, False)])[-1]
        if round_number <= newest_answered:
            if round_number == newest_answered:  # its response was lost
                yield self._verdict(origin, round_number, turn, was_counted, 0)
            return
        if reason := self._group.lease_problem(origin, round_number):
            yield effects.SendMessage(Rejection(member=origin, reason=reason))
            return
        arrival = yield from self._check_push(origin, packet)
        last_round, last_turn = self._last_pushes.get(origin, (0, 0))
        self._last_pushes[origin] = max(last_round, round_number), max(last_turn, turn)
        if arrival.update is None:
            yield from self._conclude([arrival], False)
        else:
            self._open_turns.setdefault(turn, []).append(arrival)

    def _check_push(
        self, origin: str, packet: Mapping[str, Any]
    ) -> effects.EffectGenerator[Arrival]:
        round_number = int(packet["round"])
        turn = int(packet["turn"])
        weight = float(packet["weight"])
        row_F, rejection = self._group.decode_row(packet["payload"], turn, weight)
        if rejection:
            yield effects.SendMessage(Rejection(member=origin, reason=rejection))
        staleness = self._part(turn).version - packet["version"]
        is_current = staleness <= self._exchange.max_staleness
        update = None
        if (
            row_F is not None
            and is_current
            and self._group.is_leased_to_member(origin, round_number)
        ):
            row_F = row_F.to(self._part(turn).params_F.dtype)
            update = Message(origin, row_F, min(weight, MAX_WEIGHT))
        return Arrival(
            member=origin,
            round=round_number,
            turn=turn,
            last_answer=int(packet["answer"]),
            at_s=(yield effects.Now()),
            slack_s=min(MAX_SLACK_S, max(0.0, float(packet["slack_s"]))),
            num_samples=max(0, int(packet["num_samples"])),
            loss=math.nan if packet["loss"] is None else float(packet["loss"]),
            update=update,
        )

    def _part(self, turn: int) -> HeldFragment:
        return self.parts[(turn - 1) % len(self.parts)]

    def _arrivals_like(self, turn: int) -> Iterator[Arrival]:
        """Yield the open pushes for the same fragment as this turn."""
        for other, arrivals in self._open_turns.items():
            yield from arrivals if self._part(other) is self._part(turn) else ()

    # -- merges -----------------------------------------------------------------------------------

    def close_due_turns(self) -> effects.EffectGenerator[float | None]:
        """Merge the turns that are due, and return the seconds until the next one, if known."""
        waits_s = []
        for turn in sorted(self._open_turns):
            closes_at_s, now_s = self._closes_at_s(turn), (yield effects.Now())
            if closes_at_s is not None and closes_at_s > now_s:
                waits_s.append(closes_at_s - now_s)
            elif closes_at_s is not None:
                arrivals = self._open_turns.pop(turn)
                updates = [each.update for each in arrivals if each.update is not None]
                self._part(turn).merge(updates, self._group.membership.members)
                self._merged_turn = max(self._merged_turn, turn)
                yield from self._conclude(arrivals, True)
        return min(waits_s, default=None)

    def _closes_at_s(self, turn: int) -> float | None:
        """Return when a turn closes. A turn that has closed before does not wait for any agent."""
        working = set(self._working_members()) if turn > self._merged_turn else set()
        num_missing = sum(self._last_pushes.get(name, (0, 0))[1] < turn for name in working)
        times_s = [(each.at_s, each.slack_s) for each in self._open_turns[turn]]
        return self._exchange.closes_at_s(times_s, num_missing)

    def _working_members(self) -> Iterator[str]:
        """Yield an agent's name once for each round that it has yet to push."""
        for round_number, leases in self._group.leases.items():
            for name in leases:
                is_to_come = round_number > self._last_pushes.get(name, (0, 0))[0]
                if is_to_come and self._group.is_leased_to_member(name, round_number):
                    yield name

    def _conclude(self, arrivals: list[Arrival], is_counted: bool) -> effects.EffectGenerator[None]:
        """Tell the coordinator and the agents whether these pushes count."""
        for each in arrivals:
            self._part(each.turn).note_verdict(each.member, each.round, is_counted)
            self._group.leases.pop(each.round, None)
            report = self._group.push_report(each.member, each.round, is_counted)
            self.sent_reports.append(report)
            learned = {"num_samples": each.num_samples, "loss": each.loss} if is_counted else {}
            yield effects.SendMessage(report.model_copy(update=learned))
        for each in arrivals:
            yield self._verdict(each.member, each.round, each.turn, is_counted, each.last_answer)

    def _verdict(
        self, name: str, round_number: int, turn: int, is_counted: bool, last_answer: int
    ) -> effects.SendBytes:
        fields = {"round": round_number, "is_counted": is_counted, "merged_turn": self._merged_turn}
        fragment = self._part(turn).answer(name, last_answer)
        return self._group.answer(name, {**fields, "fragment": fragment})
