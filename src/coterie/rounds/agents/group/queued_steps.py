"""Takes local steps from an agent's queue whenever the agent would otherwise wait.

On a GPU, a step is recorded once the next one has been queued. Both loops here finish all steps
before they return, so no other code sees weights whose loss is unknown.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Any, cast

from coterie.cluster.transport.control.timed_messages import EndRound, KeepChunks, QueuedLease
from coterie.errors import Aborted, NonFiniteError
from coterie.rounds.agents.group.judging import report_slopes
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.timed_state import RunningStep, StepQueue, TakenStep
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.effects import EffectGenerator
from coterie.training.step_scaling import StepScale
from coterie.training.user_loop import LoopEnded

# A lease that follows the end of a round may belong to an epoch that the round lacks.
TAKE_LEASES = effects.TakeMessages(QueuedLease, before=EndRound)


def next_order(member: GroupMember) -> EffectGenerator[Any]:
    """Train on queued batches until the coordinator sends an order, and return that order."""
    while True:
        queue = member.queue
        if queue is None or not queue.can_step:
            yield from _finish_steps(member)
            order = yield effects.ReceiveMessage()
        elif (order := (yield effects.PollMessage())) is None:
            yield from _take_step(member, queue)
            continue
        if isinstance(order, QueuedLease) and queue is not None and order.queue == queue.id:
            queue.add(order)
        elif not isinstance(order, KeepChunks):  # The data feed has seen it on arrival.
            yield from _finish_steps(member)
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
                yield from _finish_steps(member)
                yield effects.AwaitCollective(handle, unless=TAKE_LEASES)
        yield from _finish_steps(member)
        return cast("T", (yield effects.FinishCollective(handle)))
    except Exception:
        yield effects.AbandonCollective(handle)
        yield from _finish_steps(member)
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
    run = partial(learner.start_step, indices, mu, global_params_N, scale)
    computing_since_s = yield effects.Now(awaits_device=False)
    queue.has_unfinished_step = True
    try:
        started = yield effects.Compute(run, (size,), awaits_device=not learner.has_late_steps)
    except LoopEnded:  # The script has told the coordinator, which closes this queue.
        queue.batches.clear()
        return
    except Exception as error:
        yield from _finish_steps(member)  # The cause may be an earlier loss that was not finite.
        if queue.failure:
            return
        if not isinstance(error, NonFiniteError):
            raise
        yield from _fail(member, queue, error)
        return
    compute_s = (yield effects.Now(awaits_device=False)) - computing_since_s
    queue.stepped_at_s = ended_s = yield effects.WallTime()

    record = TakenStep(
        data_epoch=lease.data_epoch,
        spans=spans,
        num_samples=size,
        weight=size if learner.stated_weight is None else learner.stated_weight,
        loss_sum=0.0,
        compute_s=compute_s,
        wall_s=ended_s - began_s,
        excess_cost=learner.excess_cost([indices]),
        padding_s=0.0,
        load=load,
        scale=scale,
    )
    queue.has_unfinished_step = False
    queue.batches.popleft()
    queue.running.append(RunningStep(started, record, indices))
    queue.is_within_lease = not ends_lease
    yield from _finish_steps(member, num_kept=1 if started.is_late else 0)
    if ends_lease and not queue.failure:
        yield effects.SendMessage(queue.finish_lease())


def _finish_steps(member: GroupMember, num_kept: int = 0) -> EffectGenerator[None]:
    """Wait for the running steps except the last `num_kept`, and record them."""
    queue = member.queue
    while queue is not None and len(queue.running) > num_kept:
        started, step, indices = queue.running.popleft()
        compute_s = step.compute_s
        if started.is_late:
            try:
                yield effects.Compute(started.wait, (), awaits_device=False)
            except NonFiniteError as error:
                yield from _fail(member, queue, error)
                return
            # The slower of the host and the GPU sets the pace. The host's time includes any rest.
            compute_s = max(compute_s, started.seconds)
        step = step._replace(
            loss_sum=step.num_samples * started.loss,
            compute_s=compute_s,
            wall_s=step.wall_s + (compute_s - step.compute_s),
            padding_s=compute_s * member.learner.padding_fraction([indices]),
        )
        queue.taken.append(step)
        queue.unreported.append(step)
        yield from report_slopes(member)


def _fail(member: GroupMember, queue: StepQueue, error: NonFiniteError) -> EffectGenerator[None]:
    """Stop stepping. The end of the round then discards this agent's steps."""
    queue.failure = str(error)
    queue.running.clear()
    queue.has_unfinished_step = True
    member.learner.reset_optimizer()
    yield effects.SendMessage(queue.progress())
