"""Computes what a member contributes to a round, by its strategy.

Legend: N trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace

import torch
from torch import Tensor

from coterie.agents.group import private_parameters
from coterie.agents.group.contribution import Contribution, RoundWork
from coterie.agents.group.gradient_round import (
    Batches,
    LocalResult,
    can_average_early,
    can_step_alone,
    compute_gradient,
    step_alone,
    step_on_mean_gradient,
)
from coterie.agents.group.local_steps import finish_previous_sync, take_local_steps
from coterie.agents.group.member import GroupMember
from coterie.agents.group.missing_gradients import find_missing
from coterie.agents.group.worker_groups import (
    train_in_fast_group,
    train_in_pipeline,
    undo_if_aborted,
)
from coterie.agents.runtime import effects
from coterie.errors import NonFiniteError
from coterie.leases import Lease
from coterie.sync.groups import Islands, Pipeline
from coterie.sync.large_vectors import reduces_whole
from coterie.training.user_loop import LoopEnded, StepSkipped
from coterie.transport.control.messages import RoundSkipped

MIN_WEIGHT = 1e-30  # of what hardly counts: a float32 still tells it from no weight


def compute_contribution(
    member: GroupMember, round_number: int, data_epoch: int, leases: Mapping[str, Lease]
) -> effects.EffectGenerator[Contribution | None]:
    """Compute a gradient or local steps, and apply the strategy's transforms before the exchange.

    Returns None where the round is committed already, or has to begin again, if it still is valid.
    """
    lease = leases.get(member.name, Lease((), 1))
    batches = list(member.sample_order.batches(data_epoch, lease))
    if (user_loop := member.learner.setup.user_loop) is not None:
        user_loop.upcoming_batches = lambda: [*batches, *_next_batches(member, data_epoch, leases)]
        user_loop.batch_ratio = _batch_ratio(member, lease, leases, user_loop.batch_size)
    member.learner.stated_weight = None
    member.batch_in_progress = min(lease.batch, lease.num_samples)
    work, skip_reason = RoundWork(round_number, lease.num_samples, lease.num_steps), ""
    result: LocalResult | None = None
    try:
        result = yield from _start(member, work, batches, leases, data_epoch)
        if result is not None and not _is_finite(result[1]):
            raise NonFiniteError(
                f"expected finite values to share, found others in round {round_number}"
            )
    except StepSkipped:  # no failure: the others' batches count in this round
        member.num_skipped_rounds = 0
        empty_result = math.nan, member.learner.trained.no_gradient()
        contribution = yield from _make_contribution(member, work, empty_result, "", leases)
        return replace(contribution, weight=0.0)
    except NonFiniteError as error:
        skip_reason = str(error)
    except LoopEnded as error:
        if not member.active_strategy.exchange.asynchronous:
            raise
        skip_reason = str(error)  # nobody waits for this member, so tell the server
    if skip_reason:
        result = yield from _reset_and_skip(member, round_number, skip_reason)
    if result is None:
        return None
    yield from _count_skipped(member, work, skip_reason)
    return (yield from _make_contribution(member, work, result, skip_reason, leases))


def _start(
    member: GroupMember,
    work: RoundWork,
    batches: Batches,
    leases: Mapping[str, Lease],
    data_epoch: int,
) -> effects.EffectGenerator[LocalResult | None]:
    """The computation that the strategy asks for."""
    strategy, grouping = member.active_strategy, member.active_strategy.worker_grouping
    if not strategy.has_local_steps:
        if batches and can_step_alone(member, work.round):
            return step_alone(member, work, batches)
        if can_average_early(member, work.round):
            return step_on_mean_gradient(member, work, batches, leases)
        return compute_gradient(member, work, batches)
    if isinstance(grouping, Pipeline) and len(member.cohort) >= grouping.min_members:
        return undo_if_aborted(
            member, train_in_pipeline(member, work, data_epoch, leases, grouping)
        )
    if isinstance(grouping, Islands):
        fast_link_group = grouping.worker_group_of(member.name, member.cohort)
        return undo_if_aborted(
            member, train_in_fast_group(member, work, batches, leases, fast_link_group)
        )
    gradient_scales = private_parameters.gradient_scales(member, work.round, leases)
    return take_local_steps(member, work, batches, gradient_scales)


def _batch_ratio(
    member: GroupMember, lease: Lease, leases: Mapping[str, Lease], batch_size: int
) -> float:
    """How many samples of a whole batch each sample of this member stands for."""
    strategy = member.active_strategy
    has_own_pace = strategy.local_steps is not None and strategy.local_steps.has_dynamic_steps
    if has_own_pace or strategy.exchange.asynchronous:
        return batch_size / lease.batch
    return sum(other.num_samples for other in leases.values()) / max(1, lease.num_samples)


def _next_batches(
    member: GroupMember, data_epoch: int, leases: Mapping[str, Lease]
) -> Iterator[list[int]]:
    """The likely batches of the next round: as many positions further on."""
    if member.active_strategy.exchange.asynchronous:
        return iter(())  # others take an unknown number of samples meanwhile
    lease, stop = leases.get(member.name, Lease((), 1)), member.sample_order.num_train
    num = sum(other.num_samples for other in leases.values())
    spans = tuple((min(a + num, stop), min(b + num, stop)) for a, b in lease.spans)
    return member.sample_order.batches(data_epoch, replace(lease, spans=spans))


def _is_finite(update_N: Tensor) -> bool:
    # A sum is fast: each value has to be checked only where the sum overflows.
    return bool(update_N.sum().isfinite()) or bool(update_N.isfinite().all())


def _reset_and_skip(
    member: GroupMember, round_number: int, reason: str
) -> effects.EffectGenerator[LocalResult | None]:
    """Contribute nothing to this round, and return to the global parameters."""
    in_a_row = member.num_skipped_rounds + 1
    yield effects.SendMessage(
        RoundSkipped(round=round_number, reason=reason, num_in_a_row=in_a_row)
    )
    if not (yield from finish_previous_sync(member, round_number)):
        return None
    if member.global_params_N is not None:
        member.learner.load_vector(member.global_params_N)
        member.learner.reset_optimizer()
    member.learner.release_gradients()
    return 0.0, member.learner.trained.no_gradient()


def _count_skipped(
    member: GroupMember, work: RoundWork, skip_reason: str
) -> effects.EffectGenerator[None]:
    """Count rounds in a row that this member skipped, wholly or for one step of its group."""
    has_skipped = bool(skip_reason or work.missed_step_reason)
    member.num_skipped_rounds = member.num_skipped_rounds + 1 if has_skipped else 0
    if work.missed_step_reason:
        yield effects.SendMessage(
            RoundSkipped(
                round=work.round,
                reason=work.missed_step_reason,
                num_in_a_row=member.num_skipped_rounds,
            )
        )


def _make_contribution(
    member: GroupMember,
    work: RoundWork,
    result: LocalResult,
    skip_reason: str,
    leases: Mapping[str, Lease],
) -> effects.EffectGenerator[Contribution]:
    strategy = member.active_strategy
    began_s = yield effects.Now()
    work.loss_sum, update_N = result[0], result[1].to(member.vector_device)
    global_params_N = update_N if member.global_params_N is None else member.global_params_N
    if member.global_params_N is not None and not skip_reason:
        torch.sub(global_params_N, update_N, out=update_N)
    ctx = member.step_context(work.round, leases)
    payload, memory = strategy.encode(update_N, global_params_N, member.memory, member.layout, ctx)
    weight = 0.0 if skip_reason else float(work.num_samples)
    if weight and member.learner.stated_weight is not None:  # without a target they count, too
        weight = max(MIN_WEIGHT, member.learner.stated_weight)
    if weight and strategy.exchange.weighted == "score":
        weight = max(MIN_WEIGHT, math.exp(-work.loss_sum / work.num_samples))
    weight *= member.trust.get(member.name, 1.0)
    private_P = private_parameters.weigh_private_values(
        member, work.round, update_N, leases, is_counted=weight > 0
    )
    work.exchange_s += (yield effects.Now()) - began_s
    contribution = Contribution(
        work=work,
        weight=weight,
        update_N=update_N,
        payload=payload,
        memory=memory,
        ctx=ctx,
        sample_weights=member.sample_weights(leases),
        skip_reason=skip_reason,
        private_P=private_P,
    )
    return _without_spare_update(member, contribution)


def _without_spare_update(member: GroupMember, contribution: Contribution) -> Contribution:
    """The contribution; of a large update only the packet, which is all that a retry needs."""
    strategy, update_N = member.active_strategy, contribution.update_N
    if strategy.codec is None or not reduces_whole(strategy, member.layout):
        return contribution
    return replace(
        contribution,
        update_N=update_N.new_zeros(1).expand(update_N.shape),
        missing=find_missing(member, contribution.round, update_N),
        is_packed_only=True,
    )
