"""Local steps that a worker group takes together: a fast-link group, or a pipeline.

Legend: N trainable parameters.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping
from functools import partial
from itertools import zip_longest

from coterie.agents.group.contribution import RoundWork
from coterie.agents.group.gradient_round import (
    Batches,
    LocalResult,
    compute_gradient,
)
from coterie.agents.group.member import GroupMember
from coterie.agents.group.recovery import wait_for_membership
from coterie.agents.group.synchronize import restrict_to_group
from coterie.agents.runtime import effects
from coterie.errors import Aborted, NonFiniteError, TrainingError
from coterie.leases import Lease
from coterie.sync.groups import Pipeline
from coterie.sync.recipes import all_reduce
from coterie.training.user_loop import StepSkipped
from coterie.types import Message, StepContext

GROUP_ALL_REDUCE = all_reduce()  # averages each gradient within a fast-link group


def undo_if_aborted(
    member: GroupMember, steps: effects.EffectGenerator[LocalResult]
) -> effects.EffectGenerator[LocalResult | None]:
    """Take steps that need a collective each; where one is aborted, undo them all."""
    assert member.global_params_N is not None
    private_state = copy.deepcopy(member.learner.private_state())
    try:
        return (yield from steps)
    except Aborted:
        member.learner.restore(member.learner.weights(), private_state)
        member.learner.load_vector(member.global_params_N)
        yield from wait_for_membership(member)
        return None


def train_in_fast_group(
    member: GroupMember,
    work: RoundWork,
    batches: Batches,
    leases: Mapping[str, Lease],
    fast_link_group: tuple[str, ...],
) -> effects.EffectGenerator[LocalResult]:
    """Average every gradient over the fast-link group, as one machine would compute it."""
    learner, layout, loss_sum = member.learner, member.layout, 0.0
    memory = GROUP_ALL_REDUCE.init(layout, learner.vector())
    for step in range(max(leases[name].num_steps for name in fast_link_group)):
        own_batches = batches[step : step + 1]
        try:
            loss, gradient_N = yield from compute_gradient(member, work, own_batches)
        except NonFiniteError as error:  # the others take the step without it
            if not isinstance(error, StepSkipped):
                work.missed_step_reason = str(error)
            loss, gradient_N, own_batches = 0.0, learner.trained.no_gradient(), []
        loss_sum += loss
        weight = float(sum(map(len, own_batches)))
        if own_batches and learner.batch_weight is not None:
            weight = learner.batch_weight
        weights = {name: float(leases[name].samples_in_step(step)) for name in fast_link_group}
        ctx = StepContext(round=step + 1)
        round_context = GROUP_ALL_REDUCE.round_context(
            member.name, fast_link_group, weights, gradient_N, layout, ctx
        )
        message = Message(member.name, gradient_N, weight)
        try:
            agreed, _ = yield from restrict_to_group(
                fast_link_group,
                GROUP_ALL_REDUCE.synchronize(message, memory, round_context, layout),
            )
        except TrainingError:  # no member of the group has a finite gradient: nobody steps
            continue
        learner.apply_gradient(agreed.vector_K)
    learner.release_gradients()
    return loss_sum, learner.vector()


def train_in_pipeline(
    member: GroupMember,
    work: RoundWork,
    data_epoch: int,
    leases: Mapping[str, Lease],
    pipeline: Pipeline,
) -> effects.EffectGenerator[LocalResult]:
    """Run every batch through the stages of a worker group; step on this member's stage alone.

    All other parameters return to the global ones. The update of a stage counts once for each
    stage, since the members of a pipeline share its weight.
    """
    learner, global_params_N = member.learner, member.global_params_N
    assert global_params_N is not None
    worker_group, lease_holders = pipeline.pipeline_of(member.name, member.cohort)
    if member.name not in worker_group:  # a spare: its samples go through a complete pipeline
        return 0.0, global_params_N.clone()
    stage = learner.stages(pipeline.cuts)[worker_group.index(member.name)]
    batches_by_member = [
        list(member.sample_order.batches(data_epoch, leases[name])) for name in lease_holders
    ]
    loss_sum = 0.0
    for parts in zip_longest(*batches_by_member, fillvalue=()):
        indices = [i for part in parts for i in part]
        batch, began_s = learner.fetch(indices), (yield effects.Now())
        loss, computed_s = yield effects.RunPipeline(
            member.membership,
            worker_group,
            stage.module,
            batch,
            learner.criterion,
            pipeline.micro_batches,
            partial(learner.full_model_gradient, batch, is_last=member.name == worker_group[-1]),
        )
        learner.step_stage(stage)
        now_s = yield effects.Now()
        work.compute_s += now_s - began_s
        member.pending_report.add_compute_time(len(indices), 1, computed_s, now_s)
        loss_sum += math.nan if loss is None else loss * len(indices)
    local_params_N, spans = learner.vector(), dict(member.layout.slices())
    result_N = global_params_N.clone()
    for span in (spans[name] for name in stage.parameter_names):
        result_N[span] += len(worker_group) * (local_params_N[span] - global_params_N[span])
    num_samples = max(1, sum(leases[name].num_samples for name in lease_holders))
    return loss_sum * leases[member.name].num_samples / num_samples, result_N
