"""Takes local steps from an agent's queue whenever the agent would otherwise wait."""

from __future__ import annotations

import math
from functools import partial
from typing import Any, cast

from coterie.agents.group.judging import report_slopes
from coterie.agents.group.member import GroupMember
from coterie.agents.group.timed_state import StepQueue, TakenStep
from coterie.agents.runtime import effects
from coterie.agents.runtime.effects import EffectGenerator
from coterie.errors import Aborted, NonFiniteError
from coterie.training.step_scaling import StepScale
from coterie.training.user_loop import LoopEnded
from coterie.transport.control.timed_messages import EndRound, KeepChunks, QueuedLease

# A lease that follows the end of a round may belong to an epoch that the round lacks.
TAKE_LEASES = effects.TakeMessages(QueuedLease, before=EndRound)


def next_order(member: GroupMember) -> EffectGenerator[Any]:
    """Train on queued batches until the coordinator sends an order, and return that order."""
    while True:
        queue = member.queue
        if queue is None or not queue.can_step:
            order = yield effects.ReceiveMessage()
        elif (order := (yield effects.PollMessage())) is None:
            yield from _take_step(member, queue)
            continue
        if isinstance(order, QueuedLease) and queue is not None and order.queue == queue.id:
            queue.add(order)
        elif not isinstance(order, KeepChunks):  # The data feed has seen it on arrival.
            return order


def beside_steps[T](member: GroupMember, work: EffectGenerator[T]) -> EffectGenerator[T]:
    """Run some work with peers in the background, train meanwhile, and return its result.

    `work` must not touch anything that a step changes. If this function raises an error, `work` may
    still be running, so its buffers must not be used again.
    """
    queue = member.queue
    if queue is None:
        return (yield from work)
    handle = yield effects.StartCollective(work)
    try:
        while not (yield effects.PollCollective(handle)):
            for lease in (yield TAKE_LEASES):
                queue.add(lease)
            if queue.can_step:
                yield from _take_step(member, queue)
            else:
                yield effects.AwaitCollective(handle, unless=TAKE_LEASES)
        return cast("T", (yield effects.FinishCollective(handle)))
    except Exception:
        yield effects.AbandonCollective(handle)
        raise


def _take_step(member: GroupMember, queue: StepQueue) -> EffectGenerator[None]:
    learner = member.learner
    lease, spans, indices, group_step, ends_lease = queue.batches[0]
    began_s = yield effects.WallTime()
    if member.aborted_at_s is not None and queue.stepped_at_s is not None:
        queue.longest_gap_s = max(queue.longest_gap_s, began_s - queue.stepped_at_s)
    if member.receives_samples:
        try:
            yield effects.AwaitSamples(indices)
        except Aborted:
            return  # The caller finds the urgent order.

    queue.schedule.enter_epoch(lease.data_epoch, lease.epoch_loss, lease.epoch_scores)
    learner.hooks.before_epoch()
    queue.schedule.advance_to(group_step)
    learner.stated_weight = None
    member.batch_in_progress = size = len(indices)
    mu = member.active_strategy.proximal_mu
    global_params_N = member.global_params().to(learner.trained.device) if mu else None
    scale = None
    load = 0.0
    if queue.newest is not None and queue.newest.scaling is not None:
        gain, job_steps, job_batch, _ = queue.newest.scaling
        progress = gain * job_steps * size / queue.newest.batch
        scale = StepScale(progress, math.sqrt(size / job_batch), gain, group_step)
        load = gain * progress
    run = partial(learner.step, indices, mu, global_params_N, is_counted=False, scale=scale)
    computing_since_s = yield effects.Now(awaits_device=False)
    queue.has_unfinished_step = True
    try:
        loss = yield effects.Compute(run, (size,))
    except LoopEnded:  # The script has told the coordinator, which closes this queue.
        queue.batches.clear()
        return
    except NonFiniteError as error:
        queue.failure = str(error)
        learner.reset_optimizer()
        yield effects.SendMessage(queue.progress())
        return
    compute_s = (yield effects.Now(awaits_device=False)) - computing_since_s
    queue.stepped_at_s = ended_s = yield effects.WallTime()

    step = TakenStep(
        data_epoch=lease.data_epoch,
        spans=spans,
        num_samples=size,
        weight=size if learner.stated_weight is None else learner.stated_weight,
        loss_sum=size * loss,
        compute_s=compute_s,
        wall_s=ended_s - began_s,
        excess_cost=learner.excess_cost([indices]),
        padding_s=compute_s * learner.padding_fraction([indices]),
        load=load,
        scale=scale,
    )
    queue.has_unfinished_step = False
    queue.batches.popleft()
    queue.taken.append(step)
    queue.unreported.append(step)
    yield from report_slopes(member)
    if ends_lease:
        yield effects.SendMessage(queue.finish_lease())
