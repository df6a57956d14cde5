"""Takes local steps between two synchronisations.

Legend: N trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import partial

from coterie.agents.group.contribution import RoundWork
from coterie.agents.group.gradient_round import Batches, LocalResult, compute
from coterie.agents.group.member import GroupMember
from coterie.agents.group.recovery import wait_for_membership
from coterie.agents.group.synchronize import synchronize
from coterie.agents.runtime import effects
from coterie.errors import Aborted
from coterie.training.user_loop import StepSkipped


def take_local_steps(
    member: GroupMember, work: RoundWork, batches: Batches, gradient_scales: Mapping[str, float]
) -> effects.EffectGenerator[LocalResult | None]:
    """Step on each batch; a synchronisation still running from the round before ends meanwhile.

    Returns None where this round is no longer valid after it.
    """
    num_overlapping = member.active_strategy.overlap if member.pending is not None else 0
    loss_sum = yield from _run_steps(member, work, batches[:num_overlapping], gradient_scales)
    if not (yield from finish_previous_sync(member, work.round)):
        return None
    loss_sum += yield from _run_steps(member, work, batches[num_overlapping:], gradient_scales)
    member.learner.release_gradients()
    return loss_sum, member.learner.vector()


def _run_steps(
    member: GroupMember, work: RoundWork, batches: Batches, gradient_scales: Mapping[str, float]
) -> effects.EffectGenerator[float]:
    learner, proximal_mu = member.learner, member.active_strategy.proximal_mu
    global_params_N = member.global_params().to(learner.trained.device) if proximal_mu else None

    def step(batch: list[int]) -> float:
        try:
            return learner.step(batch, proximal_mu, global_params_N, gradient_scales) * len(batch)
        except StepSkipped:
            return math.nan

    def run(some: Batches) -> float:
        return sum(map(step, some))

    loss_sum, num_first = 0.0, -(-len(batches) // 2)  # timed apart, so that changes of speed show
    for half_batches in (batches[:num_first], batches[num_first:]):
        if half_batches:
            loss_sum += yield from compute(member, work, partial(run, half_batches), half_batches)
    return loss_sum


def finish_previous_sync(member: GroupMember, round_number: int) -> effects.EffectGenerator[bool]:
    """Finish the synchronisation of the round before; whether this round is still valid."""
    pending = member.pending
    if pending is None:
        return True
    pending.next_round = round_number
    yield from finish_sync(member)
    return not pending.is_dropped


def finish_sync(member: GroupMember) -> effects.EffectGenerator[None]:
    """Synchronise the pending contribution until it counts, in whatever membership."""
    while member.pending is not None and member.name in member.membership.members:
        try:
            yield from synchronize(member)
        except Aborted:
            yield from wait_for_membership(member)
