"""An agent's rounds with an asynchronous server, in which it does not wait for other agents."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from coterie.agents.group import step
from coterie.agents.group.fragment_client import (
    exchange_until,
    known_fragments,
    queue_push,
    take_arrived_answers,
)
from coterie.agents.group.member import REPORT_INTERVAL_S, GroupMember
from coterie.agents.group.recovery import handle_interrupt
from coterie.agents.group.round_state import Contribution, Outcome
from coterie.agents.group.server_client import (
    pull_params,
    push_update,
)
from coterie.agents.runtime import effects
from coterie.errors import Aborted
from coterie.leases import Lease


def push_round(
    member: GroupMember, round_number: int, data_epoch: int, leases: Mapping[str, Lease]
) -> effects.EffectGenerator[None]:
    """Take local steps, push the update, and continue from the server's response."""
    if member.name not in leases or member.name not in member.membership.members:
        return
    member.cohort = (member.name,)
    if member.active_strategy.exchange.merges_fragments:
        yield from _push_fragment_round(member, round_number, data_epoch, leases)
        return
    contribution = yield from _contribute(member, round_number, data_epoch, leases)
    began_s = yield effects.Now()
    is_counted = yield from _push_until_answered(member, contribution)
    if is_counted is None:
        return
    now_s = yield effects.Now()
    contribution.work.exchange_s += now_s - began_s
    member.committed_round = round_number
    if is_counted:
        yield from member.report_if_separate(round_number, member.cohort)
        member.memory = contribution.memory
        member.pending_report.add_round(contribution.work, member.cohort)
    else:  # the server reports it too, but its message may be lost
        yield from member.send_report()
        member.pending_report.add_empty_round(round_number, ())
    if now_s - member.pending_report.started_at_s > REPORT_INTERVAL_S or not is_counted:
        yield from member.send_report()


def _push_until_answered(
    member: GroupMember, contribution: Contribution
) -> effects.EffectGenerator[bool | None]:
    """Return whether the push counted, or None if this agent was excluded before sending it.

    A server responds to every push that it received. A new server gets the push again.
    """
    base_version, sent_to = member.server_params.version, ""
    while member.name in member.membership.members or sent_to == member.membership.server_address:
        sent_to = member.membership.server_address
        try:
            return (yield from push_update(member, contribution, base_version))
        except Aborted:
            yield from handle_interrupt(member)
    assert member.global_params_N is not None
    member.learner.load_vector(member.global_params_N)  # other agents will train on these samples
    return None


def _push_fragment_round(
    member: GroupMember, round_number: int, data_epoch: int, leases: Mapping[str, Lease]
) -> effects.EffectGenerator[None]:
    """Take local steps and push a fragment. Wait only if its previous push is still open."""
    known = known_fragments(member)
    if known.pulled_round < member.last_valid_round:  # it was excluded, and has fallen behind
        with suppress(Aborted):  # the next round tries again
            yield from pull_params(member)
    contribution = yield from _contribute(member, round_number, data_epoch, leases)
    began_s = yield effects.Now()
    with suppress(Aborted):  # raised again below, once this round is safe in the queue
        yield from take_arrived_answers(member)
    queue_push(member, contribution)
    member.committed_round = round_number
    while not known.is_all_sent and member.name in member.membership.members:
        try:
            yield from exchange_until(member, lambda: known.is_all_sent)
        except Aborted:
            yield from handle_interrupt(member)
    now_s = yield effects.Now()
    contribution.work.exchange_s += now_s - began_s
    if now_s - member.pending_report.started_at_s > REPORT_INTERVAL_S:
        yield from member.send_report()


def pull_latest_params(member: GroupMember) -> effects.EffectGenerator[None]:
    """Load the newest global parameters if an asynchronous server holds them."""
    while member.membership.is_asynchronous and member.name in member.membership.members:
        try:
            yield from pull_params(member)
        except Aborted:
            yield from handle_interrupt(member)
        else:
            return


def _contribute(
    member: GroupMember, round_number: int, data_epoch: int, leases: Mapping[str, Lease]
) -> effects.EffectGenerator[Contribution]:
    work = step.begin_round(member, round_number, data_epoch, leases)
    update_N = yield from step.compute(member, work)
    assert not isinstance(update_N, Outcome)  # there is no fast path, and no pending exchange
    return (yield from step.encode(member, work, update_N))
