"""Synchronises the contributions of a round among its members.

Legend: K the shared part of the parameters that a round is about.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coterie.agents.group import private_parameters
from coterie.agents.group.buffers import average_buffers
from coterie.agents.group.commit import commit_round
from coterie.agents.group.contribution import Contribution, PendingSync
from coterie.agents.group.member import GroupMember
from coterie.agents.group.missing_gradients import with_missing
from coterie.agents.group.receipts import confirm_result, forget_confirmed
from coterie.agents.group.server_client import exchange_with_server
from coterie.agents.runtime import effects
from coterie.errors import TrainingError
from coterie.sync import large_vectors
from coterie.sync.collective_ops import Collective
from coterie.sync.exchange import NoContributions, RoundContext, SyncResult
from coterie.sync.groups import Islands, Pipeline
from coterie.types import Message

AgreedResult = tuple[SyncResult, tuple[Any, ...]]  # and the strategy's memory after it


def synchronize(member: GroupMember) -> effects.EffectGenerator[None]:
    """Run the pending synchronisation, or wait for it if it has begun, and apply its result."""
    pending = member.pending
    assert pending is not None
    contribution = pending.contribution
    began_s = yield effects.Now()
    try:
        agreed, memory = yield from _exchange(member, pending)
    except TrainingError as error:
        have_all_skipped = (
            isinstance(error, NoContributions) and member.learner.setup.user_loop is not None
        )
        if contribution.skip_reason or not have_all_skipped:
            raise TrainingError(contribution.skip_reason or str(error)) from error
        agreed, memory = _empty_result(member, contribution), member.memory
    abort = yield from confirm_result(member)
    contribution.work.exchange_s += (yield effects.Now()) - began_s
    if not isinstance(member.active_strategy.worker_grouping, Pipeline):  # it takes spares' samples
        counted = tuple(m for m in member.cohort if agreed.weights.get(m, 0.0) > 0)
        member.cohort = counted or member.cohort
    if not agreed.weights.get(member.name, 0.0) > 0:
        memory = member.active_strategy.memory_if_uncounted(member.memory, memory, contribution.ctx)
    yield from commit_round(member, agreed, memory)
    forget_confirmed(member, abort)
    yield from average_buffers(member, contribution.round, contribution.sample_weights)


def _exchange(member: GroupMember, pending: PendingSync) -> effects.EffectGenerator[AgreedResult]:
    contribution = pending.contribution
    if _is_mean_known(member, contribution):
        weights = contribution.weights(member.cohort)
        return SyncResult(contribution.payload, weights), contribution.memory
    if pending.collective is not None:
        collective, pending.collective = pending.collective, None  # it is over even if it fails
        finished: AgreedResult = yield effects.FinishCollective(collective)
        return finished
    if member.active_strategy.exchange.transport == "server":
        return (yield from exchange_with_server(member, contribution))
    return (yield from sync_collective(member))


def _is_mean_known(member: GroupMember, contribution: Contribution) -> bool:
    """Whether this member is alone, so that its gradient is the mean: an exchange takes time."""
    strategy = member.active_strategy
    return (
        member.membership.members == (member.name,)
        and strategy.is_plain_average
        and not strategy.has_local_steps
        and contribution.weight > 0
        and contribution.private_P is None
    )


def _empty_result(member: GroupMember, contribution: Contribution) -> SyncResult:
    """The result where every user's loop skipped its batch: the samples count, nobody steps."""
    size = member.active_strategy.shared(member.layout, contribution.round).size
    return SyncResult(contribution.update_N.new_zeros(size), dict.fromkeys(member.cohort, 0.0))


def sync_collective(member: GroupMember) -> Collective[AgreedResult]:
    """The collective for the pending contribution, with the sum of private values after it."""
    assert member.pending is not None
    contribution = member.pending.contribution
    collective = with_missing(member, contribution, _params_collective(member, contribution))
    return private_parameters.with_private_sum(contribution, collective)


def _params_collective(member: GroupMember, contribution: Contribution) -> Collective[AgreedResult]:
    """The strategy's collective; the first member of each fast-link group takes part for it."""
    grouping, members = member.active_strategy.worker_grouping, member.membership.members
    weights, weight = contribution.weights(member.cohort), contribution.weight
    if isinstance(grouping, Islands):
        return _between_fast_groups(member, contribution, grouping.worker_groups(member.cohort))
    if isinstance(grouping, Pipeline) and len(member.cohort) >= grouping.min_members:
        weights = grouping.effective_weights(weights)
        weight = 0.0 if contribution.skip_reason else weights[member.name]
    return _collective_among(member, contribution, members, weights, weight)


def _collective_among(
    member: GroupMember,
    contribution: Contribution,
    members: tuple[str, ...],
    weights: Mapping[str, float],
    weight: float,
) -> Collective[AgreedResult]:
    strategy, layout = member.active_strategy, member.layout
    like_N, ctx = contribution.update_N, contribution.ctx
    message = Message(member.name, contribution.payload, weight)
    if large_vectors.reduces_whole(strategy, layout):
        round_context = RoundContext(member.name, members, weights, like_N, strategy.pack, ctx)
        return large_vectors.synchronize(strategy, message, contribution.memory, round_context)
    round_context = strategy.round_context(member.name, members, weights, like_N, layout, ctx)
    return strategy.synchronize(message, contribution.memory, round_context, layout)


def _between_fast_groups(
    member: GroupMember, contribution: Contribution, fast_link_groups: tuple[tuple[str, ...], ...]
) -> Collective[AgreedResult]:
    """One representative of each fast-link group takes part, and shares the result with it."""
    weights, members = contribution.weights(member.cohort), member.membership.members
    representatives = tuple(group[0] for group in fast_link_groups)
    group_weights = {group[0]: sum(weights[name] for name in group) for group in fast_link_groups}
    own_group = next(group for group in fast_link_groups if member.name in group)
    agreed, memory = None, contribution.memory
    if member.name in representatives:
        weight = group_weights[member.name] if not contribution.skip_reason else 0.0
        collective = _collective_among(member, contribution, representatives, group_weights, weight)
        agreed, memory = yield from restrict_to_group(representatives, collective)
    shared = member.active_strategy.shared(member.layout, contribution.round)
    agreed_K = agreed.vector_K if agreed else contribution.update_N.new_zeros(shared.size)
    if len(own_group) > 1:
        agreed_K = yield effects.AllReduce(agreed_K, among=own_group)
    missed_steps = contribution.update_N.new_zeros(len(members))
    missed_steps[members.index(member.name)] = float(bool(contribution.work.missed_step_reason))
    missed_steps = yield effects.AllReduce(missed_steps)
    for name, has_missed in zip(members, missed_steps.tolist(), strict=True):
        if has_missed and name in weights:
            weights[name] = 0.0  # its samples have to be learned again
    return SyncResult(agreed_K, weights), memory


def restrict_to_group(
    worker_group: tuple[str, ...], collective: Collective[Any]
) -> Collective[Any]:
    """The same collective, among some of the members."""
    answer: Any = None
    while True:
        try:
            operation = collective.send(answer)
        except StopIteration as end:
            return end.value
        if isinstance(operation, effects.AllReduce):
            answer = yield effects.AllReduce(operation.vector_N, worker_group)
        elif isinstance(operation, effects.AllGather):
            answer = yield effects.AllGather(operation.vector_N, worker_group)
        elif isinstance(operation, effects.AllToAll):
            answer = yield effects.AllToAll(operation.parts, worker_group)
        else:
            answer = yield operation
