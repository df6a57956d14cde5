"""An agent's side of `Merge`: it pushes one fragment to the server and keeps training.

The agent's next update is measured from `global_params_N`. A push sets these to the local
parameters, and a response shifts both by the same amount. The steps between a push and its response
are therefore kept, and no step is sent twice.

Shape suffixes: N trainable parameters, F those of a fragment.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from torch import Tensor

from coterie.cluster.transport.control.messages import SERVER
from coterie.rounds.agents.group.member import GroupMember, ServerParams
from coterie.rounds.agents.group.round_state import Contribution, RoundWork
from coterie.rounds.agents.group.served_group import ANSWER_TIMEOUT_S, SERVER_CHANNEL
from coterie.rounds.agents.runtime import effects
from coterie.sync import fragments
from coterie.sync.parser import parse
from coterie.training.serialization import pack_state, unpack_state
from coterie.types import Layout, StepContext

MIN_PATIENCE = 1 / 64
PATIENCE_STEP = 0.125


@dataclass
class KnownFragment:
    """A fragment as the server has last sent it."""

    layout: Layout
    params_F: Tensor
    version: int = -1  # the number of merges that it contains
    answer: int = 0  # the number of the response that brought it
    verdicts: dict[str, Any] = field(default_factory=dict)  # which pushes are in it, by agent
    unsent_weight: float = 0.0  # samples trained on since this agent pushed it


@dataclass(eq=False)
class OpenPush:
    """A push that the server has not responded to yet."""

    work: RoundWork
    fragment: KnownFragment
    fields: dict[str, Any]
    is_sent: bool = False


@dataclass
class ServerFragments(ServerParams):
    """What an agent knows about a server that merges fragments, including its open pushes."""

    parts: list[KnownFragment] = field(default_factory=list)
    pushes: list[OpenPush] = field(default_factory=list)
    turn: int = 0  # of its last push
    merged_turn: int = 0  # the server's newest
    next_skip_turn: int = 0  # from which on it may skip turns again
    patience: float = 1.0  # the fraction of a round by which the server may delay a response
    pulled_round: int = 0  # the last committed round at the time of its last pull
    num_pulls: int = 0

    @property
    def is_all_sent(self) -> bool:
        """Whether no push is waiting for the response to an earlier push of its fragment."""
        return all(push.is_sent for push in self.pushes)

    def next_turn(self) -> int:
        """Advance to the next turn, and return it.

        An agent that is behind skips to the server's turn, but only once per cycle. Otherwise an
        agent of half the speed would never push every second fragment.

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
        """Halve the patience if a response is overdue after a round, and otherwise raise it."""
        patience = self.patience / 2 if self.pushes else self.patience + PATIENCE_STEP
        self.patience = min(1.0, max(MIN_PATIENCE, patience))


def merges_fragments(member: GroupMember) -> bool:
    """Return whether the server of this agent's group merges fragments."""
    text = member.membership.strategy
    return bool(text) and parse(text).exchange.merges_fragments


def known_fragments(member: GroupMember) -> ServerFragments:
    """Return what an agent knows about the server, starting from its own parameters."""
    if not isinstance(member.server_params, ServerFragments):
        layout = member.layout
        params_N = member.global_params()
        layouts = fragments.split(layout, parse(member.membership.strategy).num_fragments)
        parts = [KnownFragment(part, fragments.take(params_N, layout, part)) for part in layouts]
        member.server_params = ServerFragments(parts=parts)
    return member.server_params


# -- pushes -------------------------------------------------------------------------------------


def queue_push(member: GroupMember, contribution: Contribution) -> None:
    """Encode the fragment whose turn it is, and queue it for sending."""
    known = known_fragments(member)
    layout = member.layout
    work = contribution.work
    known.adapt_patience()
    turn = known.next_turn()
    fragment = known.parts[(turn - 1) % len(known.parts)]
    fields = {"kind": "push", "round": work.round, "turn": turn, "weight": 0.0, "payload": None}
    if contribution.weight > 0:
        for each in known.parts:
            each.unsent_weight += contribution.weight
        base_N = member.global_params()
        local_N = member.learner.vector()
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
    """Yield the oldest open push of each fragment."""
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
        if push.work.round <= member.last_valid_round:  # its samples may have been reassigned
            packet |= {"weight": 0.0, "payload": None}
        yield _message(member, packet)
        push.is_sent = True


def _message(member: GroupMember, fields: Mapping[str, Any]) -> effects.SendBytes:
    packet = {**fields, "group_version": member.membership.version}
    return effects.SendBytes(SERVER, SERVER_CHANNEL, pack_state(packet))


def exchange_until(
    member: GroupMember, is_done: Callable[[], bool]
) -> effects.EffectGenerator[None]:
    """Send pushes and handle responses until `is_done`. Resend the pushes after a silence."""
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
    """Handle the responses that have arrived, without waiting for more."""
    while received := (yield effects.ReceiveBytes(SERVER_CHANNEL, wait=False)):
        yield from _take_answer(member, unpack_state(received[1]))


def _take_answer(member: GroupMember, answer: Mapping[str, Any]) -> effects.EffectGenerator[None]:
    known = known_fragments(member)
    push = next((each for each in known.pushes if each.work.round == answer["round"]), None)
    if push is None:  # a response to a repeated request
        return
    known.pushes.remove(push)
    known.merged_turn = answer["merged_turn"]
    _load_fragments(member, [(push.fragment, answer["fragment"])])
    cohort = (member.name,) if answer["is_counted"] else ()
    yield from member.report_if_separate(push.work.round, cohort)
    if cohort:  # the server has reported the loss, which an idle agent would do too late
        member.pending_report.add_round(replace(push.work, loss_sum=math.nan), cohort)
    else:
        member.pending_report.add_empty_round(push.work.round, cohort)


def _load_fragments(
    member: GroupMember, answers: list[tuple[KnownFragment, Mapping[str, Any]]]
) -> None:
    """Continue from the server's fragments, with the local steps that were not pushed yet."""
    strategy = parse(member.membership.strategy)
    layout = member.layout
    base_N = member.global_params()
    local_N = member.learner.vector()
    for fragment, answer in answers:
        params_F = answer["payload"]
        if not params_F.is_floating_point():  # the change since the last response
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
    """Load all of the server's fragments, and return whether any was newer than this agent's.

    A new server is first offered this agent's fragments, and then receives the pushes that the
    previous server did not respond to.
    """
    known = known_fragments(member)
    address = member.membership.server_address
    is_new = known.address != address
    if not is_new:
        yield from exchange_until(member, lambda: not known.pushes)
    known.num_pulls += 1
    request: dict[str, Any] = {"kind": "pull", "round": 0, "ticket": known.num_pulls}
    request["answers"] = [0 if is_new else part.answer for part in known.parts]
    if is_new:
        request |= {"offers": _offers(member), "merged_turn": known.merged_turn}
    answer = yield from request_answer(_message(member, request), "ticket", known.num_pulls)
    pairs = list(zip(known.parts, answer["fragments"], strict=True))
    is_newer = any(new["version"] > max(0, old.version) for old, new in pairs)
    _load_fragments(member, pairs)
    known.merged_turn = answer["merged_turn"]
    known.pulled_round = member.committed_round
    for push in known.pushes:
        push.is_sent = False
    yield from _send_pushes(member)
    known.address = address  # set last, so that an aborted pull is repeated
    return is_newer


def _offers(member: GroupMember) -> list[dict[str, Any]]:
    """Return the fragments to offer. Before the first merge, only the first agent sends them."""
    parts = known_fragments(member).parts
    if parts[0].version < 0 and member.name != member.membership.members[0]:
        return []
    return [{"vector": p.params_F, "version": p.version, "verdicts": p.verdicts} for p in parts]


def request_answer(
    request: effects.SendBytes, key: str, value: int
) -> effects.EffectGenerator[Any]:
    """Send a request, and return the response whose `key` is `value`. Repeat it after a silence."""
    timeout_s = ANSWER_TIMEOUT_S
    while True:
        yield request
        while received := (yield effects.ReceiveBytes(SERVER_CHANNEL, timeout_s=timeout_s)):
            answer = unpack_state(received[1])
            if answer.get(key) == value:  # other responses belong to repeated requests
                return answer
        timeout_s *= 2
