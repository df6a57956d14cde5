"""Local steps that several agents take together, as a fast-link group or as a pipeline.

Shape suffixes: N trainable parameters, K the shared part of them.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from itertools import zip_longest
from typing import Any

from torch import Tensor

from coterie.errors import Aborted, NonFiniteError, TrainingError
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.recovery import wait_for_membership
from coterie.rounds.agents.group.round_state import Agreement, Contribution, Outcome, RoundWork
from coterie.rounds.agents.runtime import effects
from coterie.sync.collective_ops import Collective
from coterie.sync.exchange import SyncResult
from coterie.sync.groups import Islands, Pipeline
from coterie.sync.recipes import all_reduce
from coterie.training.user_loop import StepSkipped
from coterie.types import Message, StepContext

GROUP_ALL_REDUCE = all_reduce()  # averages each gradient within a fast-link group


def undo_if_aborted(
    member: GroupMember, steps: effects.EffectGenerator[Tensor]
) -> effects.EffectGenerator[Tensor | Outcome]:
    """Take steps that each need a collective operation, and undo them all if one is aborted."""
    assert member.global_params_N is not None
    private_state = copy.deepcopy(member.learner.private_state())
    try:
        return (yield from steps)
    except Aborted:
        member.learner.restore(member.learner.weights(), private_state)
        member.learner.load_vector(member.global_params_N)
        yield from wait_for_membership(member)
        return Outcome.RESTART


def fast_group_steps(
    member: GroupMember, work: RoundWork, islands: Islands
) -> effects.EffectGenerator[Tensor]:
    """Take local steps with each gradient averaged over this agent's fast-link group."""
    fast_link_group = islands.worker_group_of(member.name, member.cohort)
    learner = member.learner
    layout = member.layout
    leases = work.shares.leases
    memory = GROUP_ALL_REDUCE.init(layout, learner.vector())
    for step in range(max(leases[name].num_steps for name in fast_link_group)):
        gradient_N, weight = yield from _weighted_gradient(member, work, step)
        weights = {name: float(leases[name].samples_in_step(step)) for name in fast_link_group}
        ctx = StepContext(round=step + 1)
        round_context = GROUP_ALL_REDUCE.round_context(
            member.name, fast_link_group, weights, gradient_N, layout, ctx
        )
        message = Message(member.name, gradient_N, weight)
        try:
            agreed, _ = yield from _restrict_to_group(
                fast_link_group,
                GROUP_ALL_REDUCE.synchronize(message, memory, round_context, layout),
            )
        except TrainingError:  # no agent of the group has a finite gradient: nobody steps
            continue
        learner.apply_gradient(agreed.vector_K)
    learner.release_gradients()
    return learner.vector()


def _weighted_gradient(
    member: GroupMember, work: RoundWork, step: int
) -> effects.EffectGenerator[tuple[Tensor, float]]:
    """Compute the gradient of one step and its weight, which is 0 without a usable batch."""
    learner = member.learner
    if step >= len(work.batches):
        return learner.trained.no_gradient(), 0.0
    batch = work.batches[step]
    try:
        loss, gradient_N = yield from member.timed(work, partial(learner.gradient, batch), [batch])
    except NonFiniteError as error:  # the others take the step without this agent
        if not isinstance(error, StepSkipped):
            work.missed_step_reason = str(error)
        return learner.trained.no_gradient(), 0.0
    learner.release_gradients()
    work.loss_sum += loss * len(batch)
    return gradient_N, float(len(batch)) if learner.batch_weight is None else learner.batch_weight


def pipeline_steps(
    member: GroupMember, work: RoundWork, pipeline: Pipeline
) -> effects.EffectGenerator[Tensor]:
    """Run every batch through the pipeline, and step only on this agent's stage.

    All other parameters return to their global values. The stage's update is multiplied by the
    number of stages, because the exchange averages it with the other stages' zeros.
    """
    learner = member.learner
    global_params_N = member.global_params_N
    leases = work.shares.leases
    assert global_params_N is not None
    worker_group, lease_holders = pipeline.pipeline_of(member.name, member.cohort)
    if member.name not in worker_group:  # a spare: its samples go through a complete pipeline
        return global_params_N.clone()
    stage = learner.stages(pipeline.cuts)[worker_group.index(member.name)]
    batches_by_member = [
        list(member.sample_order.batches(work.data_epoch, leases[name])) for name in lease_holders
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
    local_params_N = learner.vector()
    spans = dict(member.layout.slices())
    result_N = global_params_N.clone()
    for span in (spans[name] for name in stage.parameter_names):
        result_N[span] += len(worker_group) * (local_params_N[span] - global_params_N[span])
    num_samples = max(1, sum(leases[name].num_samples for name in lease_holders))
    work.loss_sum = loss_sum * work.num_samples / num_samples
    return result_N


def between_fast_groups(
    member: GroupMember,
    contribution: Contribution,
    islands: Islands,
    exchange_among: Callable[[tuple[str, ...], Mapping[str, float], float], Collective[Agreement]],
) -> Collective[Agreement]:
    """Exchange among the first agents of all fast-link groups, which pass the result on."""
    members = member.membership.members
    groups = islands.worker_groups(member.cohort)
    weights = contribution.work.shares.weights_of(member.cohort)
    representatives = tuple(group[0] for group in groups)
    group_weights = {group[0]: sum(weights[name] for name in group) for group in groups}
    own_group = next(group for group in groups if member.name in group)
    agreed = None
    memory = contribution.memory
    if member.name in representatives:
        weight = group_weights[member.name] if not contribution.work.skip_reason else 0.0
        collective = exchange_among(representatives, group_weights, weight)
        agreed, memory = yield from _restrict_to_group(representatives, collective)
    shared = member.active_strategy.shared(member.layout, contribution.work.round)
    agreed_K = agreed.vector_K if agreed else contribution.update_N.new_zeros(shared.size)
    if len(own_group) > 1:
        agreed_K = yield effects.AllReduce(agreed_K, among=own_group)
    missed_steps = contribution.update_N.new_zeros(len(members))
    missed_steps[members.index(member.name)] = float(bool(contribution.work.missed_step_reason))
    missed_steps = yield effects.AllReduce(missed_steps)
    for name, has_missed in zip(members, missed_steps.tolist(), strict=True):
        if has_missed and name in weights:
            weights[name] = 0.0  # its samples are trained on again
    return SyncResult(agreed_K, weights), memory


def _restrict_to_group(
    worker_group: tuple[str, ...], collective: Collective[Any]
) -> Collective[Any]:
    """Run a collective among some of the agents only."""
    answer: Any = None
    while True:
        try:
            operation = collective.send(answer)
        except StopIteration as end:
            return end.value
        if isinstance(operation, effects.AllReduce | effects.AllGather | effects.AllToAll):
            operation = replace(operation, among=worker_group)
        answer = yield operation
