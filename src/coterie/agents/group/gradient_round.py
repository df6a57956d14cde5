"""Computes one gradient: this member's own, or the mean over all members.

The mean is summed while the backward pass still runs, and stepped on at once. So is the gradient of
a member that is alone. Everything else goes through `synchronize`. Legend: N trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, cast

from torch import Tensor

from coterie.agents.group import private_parameters
from coterie.agents.group.commit import finish_round, report_if_separate
from coterie.agents.group.contribution import RoundWork
from coterie.agents.group.deviation import update_norms
from coterie.agents.group.member import NO_RESULT, GroupMember, RoundResult
from coterie.agents.group.receipts import confirm_result, forget_confirmed
from coterie.agents.runtime import effects
from coterie.errors import Aborted
from coterie.leases import Lease
from coterie.sync.exchange import Reduce
from coterie.sync.strategy import LocalContribution
from coterie.transport.data.nccl import have_own_gpus

Batches = list[list[int]]
LocalResult = tuple[float, Tensor]  # sum of losses, and the gradient or the parameters after steps


def compute(
    member: GroupMember, work: RoundWork, run: Callable[[], Any], batches: Batches
) -> effects.EffectGenerator[Any]:
    """Run a computation on some batches and record its time; its value."""
    began_s = yield effects.Now()
    value = yield effects.Compute(run, tuple(map(len, batches)))
    now_s = yield effects.Now()
    record_compute(member, work, batches, now_s - began_s, now_s)
    return value


def record_compute(
    member: GroupMember, work: RoundWork, batches: Batches, seconds: float, now_s: float
) -> None:
    """Record that a member computed on these batches until now."""
    work.compute_s += seconds
    if num_samples := sum(map(len, batches)):
        member.pending_report.add_compute_time(num_samples, len(batches), seconds, now_s)


def compute_gradient(
    member: GroupMember, work: RoundWork, batches: Batches
) -> effects.EffectGenerator[LocalResult]:
    """The gradient on this member's batch."""
    if not batches:
        return 0.0, member.learner.trained.no_gradient()
    (batch,) = batches
    run = partial(member.learner.gradient, batch)
    loss, gradient_N = yield from compute(member, work, run, batches)
    member.learner.release_gradients()
    return loss * len(batch), gradient_N


def can_step_alone(member: GroupMember, round_number: int) -> bool:
    """Whether a member has nobody to exchange with, and its strategy changes no gradient."""
    return (
        member.membership.members == (member.name,)
        and member.active_strategy.keeps_gradients_on_device
        and member.learner.setup.user_loop is None
        and not private_parameters.has_private_values(member, round_number)
    )


def step_alone(
    member: GroupMember, work: RoundWork, batches: Batches
) -> effects.EffectGenerator[LocalResult | None]:
    """Take the step of a plain loop, which copies no gradient and keeps its memory.

    Returns None once the round is committed, and the gradient where it may not be finite.
    """
    learner, (batch,) = member.learner, batches
    yield from report_if_separate(member, work.round, member.cohort)
    loss = yield from compute(member, work, partial(learner.backward, batch), batches)
    work.loss_sum = loss * len(batch)
    began_s = yield effects.Now()
    if not math.isfinite(learner.trained.gradient_sum()):
        return work.loss_sum, _own_gradient(member)
    member.last_result = NO_RESULT
    learner.apply_gradient()
    yield from finish_round(member, work, began_s)
    return None


def can_average_early(member: GroupMember, round_number: int) -> bool:
    """Whether all members of a round sum their gradients during the backward pass.

    All have to do the same: in a round that is still valid from an earlier membership, another
    member may hold its contribution already.
    """
    return (
        len(member.cohort) > 1
        and member.streams_gradients
        and round_number > member.last_valid_round
        and member.active_strategy.is_plain_average
        and member.learner.can_stream
        and not private_parameters.has_private_values(member, round_number)
    )


def step_on_mean_gradient(
    member: GroupMember, work: RoundWork, batches: Batches, leases: Mapping[str, Lease]
) -> effects.EffectGenerator[LocalResult | None]:
    """Sum the gradients of all members during the backward pass, and step on their mean.

    Returns None once the round is committed. Where the sum was aborted, or is not finite (which
    all members see alike), returns this member's own gradient, to be synchronised as usual.
    """
    learner, shares = member.learner, member.shares(leases)
    exchange = cast("Reduce", member.active_strategy.exchange)
    weights, counted = shares.cohort_weights, shares.counted
    total_weight = shares.total_weight if exchange.weighted else len(counted)
    factor = exchange.weigh(weights.get(member.name, 0.0)) / total_weight
    batch, mean_N = batches[0] if batches else [], learner.next_send_buffer()
    yield from report_if_separate(member, work.round, counted)
    report_due_s = member.report_due_s(work.round)
    try:
        yield from _connect_gpus(member)
        began_s = yield effects.Now()
        loss, is_complete, computed_s = yield effects.StreamGradient(
            partial(learner.stream_gradient, batch, mean_N, factor), tuple(map(len, batches))
        )
    except Aborted:  # before it began: the gradient is needed all the same
        return (yield from compute_gradient(member, work, batches))
    is_agreed = is_complete and bool(mean_N.sum().isfinite())
    abort = (yield from confirm_result(member)) if is_agreed else None
    now_s = yield effects.Now()
    work.loss_sum, work.exchange_s = loss * len(batch), now_s - began_s - computed_s
    if is_agreed:
        member.cohort, member.last_result = counted, RoundResult(work.round, mean_N, weights)
        if now_s > report_due_s:
            member.pending_report.norms = update_norms(member, work, None, mean_N, weights)
        learner.apply_gradient(_transform_mean(member, work, mean_N, leases))
    record_compute(member, work, [batch], computed_s, now_s)
    member.pending_report.edits_gradients = learner.edits_gradients
    if not is_agreed:
        return work.loss_sum, _own_gradient(member)
    yield from finish_round(member, work, now_s)
    forget_confirmed(member, abort)
    return None


def _own_gradient(member: GroupMember) -> Tensor:
    """This member's gradient, after a sum that failed and may still write into its buffer."""
    member.learner.abandon_send_buffers()
    gradient_N = member.learner.gradient_vector()
    member.learner.release_gradients()
    return gradient_N


def _connect_gpus(member: GroupMember) -> effects.EffectGenerator[None]:
    """Connect the GPUs of a new group, which takes seconds that no measurement should include."""
    membership = member.membership
    if member.connected_version < membership.version and have_own_gpus(membership.devices):
        yield effects.AllReduce(member.learner.trained.no_gradient()[:1])
    member.connected_version = membership.version


def _transform_mean(
    member: GroupMember, work: RoundWork, mean_N: Tensor, leases: Mapping[str, Lease]
) -> Tensor:
    """The mean gradient after the strategy's transforms that follow the exchange."""
    if member.active_strategy.post_exchange_index == len(member.active_strategy.transforms):
        return mean_N
    mean_N = mean_N.to(member.vector_device)
    ctx, mean = member.step_context(work.round, leases), LocalContribution(mean_N, mean_N, mean_N)
    update_N, member.memory = member.active_strategy.apply(
        mean_N, mean, member.memory, member.layout, ctx
    )
    return update_N
