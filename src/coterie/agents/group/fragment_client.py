"""A member's messages to a server that merges fragments: it pushes one, and trains on.

The member's `global_params_N` is where its next update counts from. A push moves that to the local
parameters; an answer moves both by the same amount. So the steps between a push and its answer are
kept, and no step is sent twice. Legend: N trainable parameters, F those of a fragment.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from torch import Tensor

from coterie.agents.group.member import GroupMember, ServerParams
from coterie.agents.group.round_state import Contribution, RoundWork
from coterie.agents.group.served_group import ANSWER_TIMEOUT_S, SERVER_CHANNEL
from coterie.agents.runtime import effects
from coterie.sync import fragments
from coterie.sync.parser import parse
from coterie.training.serialization import pack_state, unpack_state
from coterie.transport.control.messages import SERVER
from coterie.types import Layout, StepContext

MIN_PATIENCE, PATIENCE_STEP = 1 / 64, 0.125


@dataclass
class KnownFragment:
    """A fragment as the server has last sent it."""

    layout: Layout
    params_F: Tensor
    version: int = -1  # the merges in it
    answer: int = 0  # the number of the answer that brought it
    verdicts: dict[str, Any] = field(default_factory=dict)  # which pushes are in it, by member
    unsent_weight: float = 0.0  # samples learned since this member pushed it


@dataclass(eq=False)
class OpenPush:
    """A push without an answer."""

    work: RoundWork
    fragment: KnownFragment
    fields: dict[str, Any]
    is_sent: bool = False


@dataclass
class ServerFragments(ServerParams):
    """What a member knows of a server that merges fragments, and what it has pushed there."""

    parts: list[KnownFragment] = field(default_factory=list)
    pushes: list[OpenPush] = field(default_factory=list)
    turn: int = 0  # of its last push
    merged_turn: int = 0  # the server's newest
    next_skip_turn: int = 0  # from which on it may skip turns again
    patience: float = 1.0  # the part of a round for which the server may hold an answer back
    pulled_round: int = 0  # the last that it had computed when it pulled
    num_pulls: int = 0

    @property
    def is_all_sent(self) -> bool:
        """Whether no push waits for the answer to an earlier one of its fragment."""
        return all(push.is_sent for push in self.pushes)

    def next_turn(self) -> int:
        """Move on by a turn. One that is behind skips to the server's, but only once in a cycle.

        Else a member of half the speed would never push every other fragment.

        >>> known = ServerFragments(parts=[None] * 4, turn=1, merged_turn=5)
        >>> first = known.next_turn()
        >>> known.merged_turn = 20
        >>> [first, *(known.next_turn() for _ in range(4))]
        [6, 7, 8, 9, 21]
        """
        self.turn += 1
        if self.next_skip_turn <= self.turn <= self.merged_turn:
            self.turn = self.merged_turn + 1
            self.next_skip_turn = self.turn + len(self.parts)
        return self.turn

    def adapt_patience(self) -> None:
        """At the end of a round: halve it if an answer is still to come, else raise it a little."""
        patience = self.patience / 2 if self.pushes else self.patience + PATIENCE_STEP
        self.patience = min(1.0, max(MIN_PATIENCE, patience))


def merges_fragments(member: GroupMember) -> bool:
    """Whether the server of this member's group merges fragments."""
    text = member.membership.strategy
    return bool(text) and parse(text).exchange.merges_fragments


def known_fragments(member: GroupMember) -> ServerFragments:
    """What a member knows of the server; before its first answer, the member's own parameters."""
    if not isinstance(member.server_params, ServerFragments):
        layout, params_N = member.layout, member.global_params()
        layouts = fragments.split(layout, parse(member.membership.strategy).num_fragments)
        parts = [KnownFragment(part, fragments.take(params_N, layout, part)) for part in layouts]
        member.server_params = ServerFragments(parts=parts)
    return member.server_params


# -- pushes -------------------------------------------------------------------------------------


def queue_push(member: GroupMember, contribution: Contribution) -> None:
    """Pack the fragment whose turn it is."""
    known, layout, work = known_fragments(member), member.layout, contribution.work
    known.adapt_patience()
    turn = known.next_turn()
    fragment = known.parts[(turn - 1) % len(known.parts)]
    fields = {"kind": "push", "round": work.round, "turn": turn, "weight": 0.0, "payload": None}
    if contribution.weight > 0:
        for each in known.parts:
            each.unsent_weight += contribution.weight
        base_N, local_N = member.global_params(), member.learner.vector()
        fields["payload"], member.memory = member.active_strategy.encode_fragment(
            base_N - local_N, base_N, member.memory, layout, replace(contribution.ctx, round=turn)
        )
        local_F = fragments.take(local_N, layout, fragment.layout)
        member.global_params_N = fragments.put(base_N, local_F, layout, fragment.layout)
        fields["weight"], fragment.unsent_weight = fragment.unsent_weight, 0.0
    loss = work.loss_sum / max(1, work.num_samples)
    fields |= {"slack_s": known.patience * work.compute_s, "num_samples": work.num_samples}
    fields["loss"] = loss if math.isfinite(loss) else None
    known.pushes.append(OpenPush(work, fragment, fields))


def _oldest_pushes(known: ServerFragments) -> Iterator[OpenPush]:
    """The oldest open push of each fragment."""
    seen: set[int] = set()
    for push in list(known.pushes):
        if id(push.fragment) not in seen:
            seen.add(id(push.fragment))
            yield push


def _send_pushes(member: GroupMember) -> effects.EffectGenerator[None]:
    for push in _oldest_pushes(known_fragments(member)):
        if push.is_sent:
            continue
        packet = {**push.fields, "version": push.fragment.version, "answer": push.fragment.answer}
        if push.work.round <= member.last_valid_round:  # others may have learned its samples since
            packet |= {"weight": 0.0, "payload": None}
        yield _message(member, packet)
        push.is_sent = True


def _message(member: GroupMember, fields: Mapping[str, Any]) -> effects.SendBytes:
    packet = {**fields, "group_version": member.membership.version}
    return effects.SendBytes(SERVER, SERVER_CHANNEL, pack_state(packet))


def exchange_until(
    member: GroupMember, is_done: Callable[[], bool]
) -> effects.EffectGenerator[None]:
    """Send pushes and take answers until a condition holds; after a silence, send them again."""
    timeout_s = ANSWER_TIMEOUT_S
    yield from _send_pushes(member)
    while not is_done():
        if received := (yield effects.ReceiveBytes(SERVER_CHANNEL, timeout_s=timeout_s)):
            yield from _take_answer(member, unpack_state(received[1]))
        else:
            timeout_s *= 2
            for push in known_fragments(member).pushes:
                push.is_sent = False
        yield from _send_pushes(member)


def take_arrived_answers(member: GroupMember) -> effects.EffectGenerator[None]:
    """Take the answers that are there, and wait for none."""
    while received := (yield effects.ReceiveBytes(SERVER_CHANNEL, wait=False)):
        yield from _take_answer(member, unpack_state(received[1]))


def _take_answer(member: GroupMember, answer: Mapping[str, Any]) -> effects.EffectGenerator[None]:
    known = known_fragments(member)
    push = next((each for each in known.pushes if each.work.round == answer["round"]), None)
    if push is None:  # it answers a repeated request
        return
    known.pushes.remove(push)
    known.merged_turn = answer["merged_turn"]
    _load_fragments(member, [(push.fragment, answer["fragment"])])
    cohort = (member.name,) if answer["is_counted"] else ()
    yield from member.report_if_separate(push.work.round, cohort)
    if cohort:  # the server has reported the loss, which an idle member would do too late
        member.pending_report.add_round(replace(push.work, loss_sum=math.nan), cohort)
    else:
        member.pending_report.add_empty_round(push.work.round, cohort)


def _load_fragments(
    member: GroupMember, answers: list[tuple[KnownFragment, Mapping[str, Any]]]
) -> None:
    """Continue from the server's fragments, with the local steps that were not pushed yet."""
    strategy, layout = parse(member.membership.strategy), member.layout
    base_N, local_N = member.global_params(), member.learner.vector()
    for fragment, answer in answers:
        params_F = answer["payload"]
        if not params_F.is_floating_point():  # the change since the last answer
            ctx = StepContext(round=answer["answer"])
            params_F = fragment.params_F + strategy.decode(params_F, fragment.params_F, ctx)
        fragment.params_F, fragment.version = params_F, answer["version"]
        fragment.answer, fragment.verdicts = answer["answer"], answer["verdicts"]
        part = fragment.layout
        unsent_F = fragments.take(local_N, layout, part) - fragments.take(base_N, layout, part)
        local_N = fragments.put(local_N, params_F + unsent_F, layout, part)
        base_N = fragments.put(base_N, params_F, layout, part)
    member.learner.load_vector(local_N)
    if member.global_params_N is not None:
        member.global_params_N = base_N


# -- pulls --------------------------------------------------------------------------------------


def pull_fragments(member: GroupMember) -> effects.EffectGenerator[bool]:
    """Load all of the server's fragments; whether any was newer than this member's.

    A server that is new to this member is offered the member's own, and is then sent the pushes
    that the one before has not answered.
    """
    known, address = known_fragments(member), member.membership.server_address
    is_new = known.address != address
    if not is_new:
        yield from exchange_until(member, lambda: not known.pushes)
    known.num_pulls += 1
    request: dict[str, Any] = {"kind": "pull", "round": 0, "ticket": known.num_pulls}
    request["answers"] = [0 if is_new else part.answer for part in known.parts]
    if is_new:
        request |= {"offers": _offers(member), "merged_turn": known.merged_turn}
    answer = yield from _request_fragments(member, request)
    pairs = list(zip(known.parts, answer["fragments"], strict=True))
    is_newer = any(new["version"] > max(0, old.version) for old, new in pairs)
    _load_fragments(member, pairs)
    known.merged_turn, known.pulled_round = answer["merged_turn"], member.committed_round
    for push in known.pushes:
        push.is_sent = False
    yield from _send_pushes(member)
    known.address = address  # last: a pull that is aborted before is repeated
    return is_newer


def _offers(member: GroupMember) -> list[dict[str, Any]]:
    """Its fragments. Before the first merge all hold the same, and the first member sends them."""
    parts = known_fragments(member).parts
    if parts[0].version < 0 and member.name != member.membership.members[0]:
        return []
    return [{"vector": p.params_F, "version": p.version, "verdicts": p.verdicts} for p in parts]


def _request_fragments(
    member: GroupMember, request: Mapping[str, Any]
) -> effects.EffectGenerator[Any]:
    timeout_s = ANSWER_TIMEOUT_S
    while True:
        yield _message(member, request)
        while received := (yield effects.ReceiveBytes(SERVER_CHANNEL, timeout_s=timeout_s)):
            answer = unpack_state(received[1])
            if answer.get("ticket") == request["ticket"]:
                return answer
        timeout_s *= 2
