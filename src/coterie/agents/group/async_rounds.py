"""Rounds with a parameter server that do not wait for all members."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from coterie.agents.group.commit import commit_round, report_if_separate, send_report
from coterie.agents.group.compute_round import compute_contribution
from coterie.agents.group.contribution import Contribution, PendingSync, RoundWork
from coterie.agents.group.fragment_client import (
    exchange_until,
    known_fragments,
    queue_push,
    take_arrived_answers,
)
from coterie.agents.group.member import REPORT_INTERVAL_S, GroupMember
from coterie.agents.group.recovery import handle_interrupt
from coterie.agents.group.server_client import (
    decode_result,
    poll_closed_round,
    pull_params,
    push_update,
)
from coterie.agents.runtime import effects
from coterie.errors import Aborted
from coterie.leases import Lease


def push_round(
    member: GroupMember, round_number: int, data_epoch: int, leases: Mapping[str, Lease]
) -> effects.EffectGenerator[None]:
    """Take local steps, push the update, and continue from the server's answer."""
    if member.name not in leases or member.name not in member.membership.members:
        return
    member.cohort = (member.name,)
    if member.active_strategy.exchange.merges_fragments:
        yield from _push_fragment_round(member, round_number, data_epoch, leases)
        return
    contribution = yield from compute_contribution(member, round_number, data_epoch, leases)
    assert contribution is not None
    began_s = yield effects.Now()
    is_counted = yield from _push_until_answered(member, contribution)
    if is_counted is None:
        return
    now_s = yield effects.Now()
    contribution.work.exchange_s += now_s - began_s
    member.committed_round = round_number
    if is_counted:
        yield from report_if_separate(member, round_number, member.cohort)
        member.memory = contribution.memory
        member.pending_report.add_round(contribution.work, member.cohort)
    else:  # the server reports it too, but its message may be lost
        yield from send_report(member)
        member.pending_report.add_empty_round(round_number, ())
    if now_s - member.pending_report.started_at_s > REPORT_INTERVAL_S or not is_counted:
        yield from send_report(member)


def _push_until_answered(
    member: GroupMember, contribution: Contribution
) -> effects.EffectGenerator[bool | None]:
    """Whether a push counted; None where this member was excluded before it was sent.

    A server answers whatever it received. A new server knows nothing of it: it is pushed again.
    """
    base_version, sent_to = member.server_params.version, ""
    while member.name in member.membership.members or sent_to == member.membership.server_address:
        sent_to = member.membership.server_address
        try:
            return (yield from push_update(member, contribution, base_version))
        except Aborted:
            yield from handle_interrupt(member)
    assert member.global_params_N is not None
    member.learner.load_vector(member.global_params_N)  # others learn these samples
    return None


def _push_fragment_round(
    member: GroupMember, round_number: int, data_epoch: int, leases: Mapping[str, Lease]
) -> effects.EffectGenerator[None]:
    """Take local steps and push a fragment; wait only if its last push has no answer yet."""
    known = known_fragments(member)
    if known.pulled_round < member.last_valid_round:  # it was excluded, and has fallen behind
        with suppress(Aborted):  # the next round tries again
            yield from pull_params(member)
    contribution = yield from compute_contribution(member, round_number, data_epoch, leases)
    assert contribution is not None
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
        yield from send_report(member)


def pull_latest_params(member: GroupMember) -> effects.EffectGenerator[None]:
    """Load the newest global parameters, where an asynchronous server holds them."""
    while member.membership.is_asynchronous and member.name in member.membership.members:
        try:
            yield from pull_params(member)
        except Aborted:
            yield from handle_interrupt(member)
        else:
            return


def accept_closed_round(
    member: GroupMember, round_number: int, leases: Mapping[str, Lease]
) -> effects.EffectGenerator[bool]:
    """Apply the result of a round that closed before this member began it, if there is one."""
    try:
        result = yield from poll_closed_round(member, round_number)
    except Aborted:
        return False  # the round continues in another membership
    if result is None:
        return False
    zero_N = member.learner.trained.no_gradient().to(member.vector_device)
    ctx, sample_weights = member.step_context(round_number, leases), member.sample_weights(leases)
    member.pending = PendingSync(
        Contribution(
            RoundWork(round_number), 0.0, zero_N, zero_N, member.memory, ctx, sample_weights
        )
    )
    agreed = decode_result(member, result, ctx)
    member.cohort = tuple(agreed.weights)
    yield from commit_round(member, agreed, member.memory)
    return True
