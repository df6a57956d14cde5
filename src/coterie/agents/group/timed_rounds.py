"""Trains a block of rounds that end by the clock, as the transform `Timed` describes.

An agent steps until the round's deadline, starts the exchange, and continues at once with samples
that it has reserved. When the result arrives, the agent adds its newer steps to the new global
parameters, so every step enters exactly one update. If the group changes, all agents return to the
last committed round, and the coordinator leases the rest of the block again.

Shape suffixes: N trainable parameters, P the tallies and buffers that accompany an update.
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from coterie.agents.group import step
from coterie.agents.group.member import GroupMember
from coterie.agents.group.private_parameters import with_private_sum
from coterie.agents.group.recovery import wait_for_membership
from coterie.agents.group.round_state import (
    Agreement,
    Contribution,
    PendingSync,
    RoundResult,
    RoundWork,
)
from coterie.agents.group.timed_state import RoundClock, TimedBlock
from coterie.agents.group.upcoming import queued_batches
from coterie.agents.runtime import effects
from coterie.agents.runtime.effects import EffectGenerator
from coterie.errors import Aborted, NonFiniteError
from coterie.leases import count_positions, merge_spans, split_spans
from coterie.sync.collective_ops import Collective
from coterie.sync.exchange import SyncResult
from coterie.sync.sample_queues import Tally, mean_end_s, next_batch_size, num_to_reserve, settle
from coterie.sync.strategy import Memories
from coterie.transport.control.messages import Block

RESERVED_FRACTION = 0.75  # of a round; an agent waits for a result that is later than this
TALLY_SIZE = len(Tally._fields)


def train_timed_block(member: GroupMember, order: Block) -> EffectGenerator[None]:
    """Train all rounds of a block. The exchange of the last one is left running."""
    try:
        block = yield from _begin_block(member, order)
        for round_number in range(order.first_round, block.last_round + 1):
            yield from _train_round(member, block, round_number)
    except Aborted:
        yield from wait_for_membership(member)


def _begin_block(member: GroupMember, order: Block) -> EffectGenerator[TimedBlock]:
    now_s = yield effects.WallTime()
    block = TimedBlock(order, member.name, member.learner)
    if member.clock.group_version != member.membership.version:
        member.clock = RoundClock(member.membership.version, anchor_s=now_s)
    clock = member.clock
    planned = {name: share * order.every / order.round_s for name, share in order.shares.items()}
    clock.speeds = {name: clock.speeds.get(name) or planned[name] for name in planned}
    clock.began_s = now_s
    if not clock.open_blocks:
        member.buffers.keep_committed(clock.changing_buffers)
    clock.open_blocks.append(block)
    _reserve(block, order.first_round)
    member.batch_in_progress = block.share
    return block


def _reserve(block: TimedBlock, round_number: int, speed_ratio: float = 1.0) -> None:
    """Reserve the first samples of a round. An agent that has slowed down reserves fewer."""
    num_own = count_positions(block.own_spans)
    fraction = RESERVED_FRACTION * block.fraction_of(round_number) * min(1.0, speed_ratio)
    block.num_reserved = num_to_reserve(fraction * num_own, num_own, block.share)


def _train_round(member: GroupMember, block: TimedBlock, number: int) -> EffectGenerator[None]:
    clock = member.clock
    shares = member.shares(block.order.rounds[0])
    work = RoundWork(number, data_epoch=block.order.data_epoch, shares=shares)
    member.learner.stated_weight = None
    update_N = yield from step.compute(member, work, _take_steps(member, block, work))
    assert isinstance(update_N, Tensor)
    if work.skip_reason:
        block.num_taken = work.num_samples = work.num_steps = 0
    clock.sent_params_N = member.learner.vector()
    contribution = yield from step.encode(member, work, update_N)
    del update_N
    clock.sent_at_s = yield effects.WallTime()
    extras_P = _extras(member, block, _tally(clock, block, work))
    contribution = replace(contribution, private_P=extras_P)
    member.cohort = shares.cohort
    member.pending = PendingSync(contribution, partial(_commit, block))
    if block.num_left:
        collective = step.build_collective(member, contribution)
    else:
        collective = with_private_sum(extras_P, _no_update(member))
    member.pending.collective = yield effects.StartCollective(collective)


def _no_update(member: GroupMember) -> Collective[Agreement]:
    """Stand in for the exchange of a round that began after the samples had run out."""
    yield from ()
    weights = dict.fromkeys(member.cohort, 0.0)
    return SyncResult(torch.zeros_like(member.global_params()), weights), member.memory


def _take_steps(member: GroupMember, block: TimedBlock, work: RoundWork) -> EffectGenerator[Tensor]:
    """Step until the deadline, or in a block's last round until the queue is empty."""
    clock = member.clock
    while True:
        pending = member.pending
        has_arrived = yield effects.PollCollective(pending.collective if pending else None)
        if pending is not None and (has_arrived or work.num_samples == block.num_reserved):
            yield from step.synchronize(member)
        num_usable = count_positions(block.own_spans)
        if member.pending is not None:
            num_usable = block.num_reserved - work.num_samples
        elif not num_usable or (yield effects.WallTime()) > _last_start_s(clock, block, work):
            break
        try:
            yield from _take_step(member, block, work, next_batch_size(num_usable, block.share))
        except NonFiniteError:
            if member.pending is not None:
                yield from step.synchronize(member)
            raise
    member.learner.release_gradients()
    return member.learner.vector()


def _last_start_s(clock: RoundClock, block: TimedBlock, work: RoundWork) -> float:
    """Return the latest time to begin another step, which is half a step before the deadline."""
    if work.round == block.last_round or not work.num_steps:
        return math.inf
    left_s = block.num_left / sum(clock.speeds.values())
    deadline_s = clock.began_s + block.fraction_of(work.round) * left_s
    return deadline_s - work.wall_s / work.num_steps / 2


def _take_step(
    member: GroupMember, block: TimedBlock, work: RoundWork, size: int
) -> EffectGenerator[None]:
    learner = member.learner
    mu = member.active_strategy.proximal_mu
    speeds = member.clock.speeds
    began_s = yield effects.WallTime()
    spans = split_spans(block.own_spans, size)[0]
    batch = member.sample_order.indices(work.data_epoch, spans, (), block.order.anchor_epoch)
    if member.receives_samples:
        yield effects.AwaitSamples(batch)
    learner.inputs.expect(queued_batches(member, block.order, block.own_spans, size))
    block.schedule.advance_to(block.estimated_step(speeds[member.name] / sum(speeds.values())))
    global_params_N = member.global_params().to(learner.trained.device) if mu else None
    run = partial(learner.step, batch, mu, global_params_N, is_counted=False)
    computing_since_s = yield effects.Now()
    work.loss_sum += size * (yield effects.Compute(run, (size,)))
    work.compute_s += (yield effects.Now()) - computing_since_s
    work.wall_s += (yield effects.WallTime()) - began_s
    work.excess_cost += learner.excess_cost([batch])
    work.num_samples, work.num_steps = work.num_samples + size, work.num_steps + 1
    block.num_taken += size


def _tally(clock: RoundClock, block: TimedBlock, work: RoundWork) -> Tally:
    """Describe the round that has just ended, and reserve samples for the next one."""
    before_per_s = clock.speeds.get(block.name, 1.0)
    is_measured = work.num_samples >= block.share and work.wall_s > 0
    samples_per_s = work.num_samples / work.wall_s if is_measured else before_per_s
    _reserve(block, work.round + 1, samples_per_s / before_per_s)
    ended_s = clock.sent_at_s - clock.anchor_s
    return Tally(work.num_samples, block.num_reserved, samples_per_s, ended_s)


def _extras(member: GroupMember, block: TimedBlock, tally: Tally) -> Tensor:
    """Build the vector whose sum holds every agent's tally and the means of the buffers."""
    buffers = member.buffers
    changing = member.clock.changing_buffers
    rows = [tally if name == member.name else (0,) * TALLY_SIZE for name in block.queues]
    parts = [torch.tensor(rows, dtype=torch.float64).flatten(), buffers.have_changed()]
    buffers.learned = sorted(range(len(buffers)) if changing is None else changing)
    member.clock.sent_buffers = buffers.copies()
    if buffers.learned:
        parts.append(buffers.weighted(tally.num_trained))
    return torch.cat(parts)


def _commit(
    block: TimedBlock,
    member: GroupMember,
    contribution: Contribution,
    agreed: SyncResult,
    memory: Memories,
) -> EffectGenerator[None]:
    """Apply a round's result, divide the remaining samples again, and report the round."""
    work = contribution.work
    report = member.pending_report
    extras_P = agreed.private_P
    assert extras_P is not None
    began_s = yield effects.Now()
    member.last_result = RoundResult(work.round, agreed.vector_K, agreed.weights, extras_P)
    report.norms = step.update_norms(member, work, contribution, agreed.vector_K, agreed.weights)
    if block.num_left:
        _apply(member, contribution, replace(agreed, private_P=None), memory)
    num_tallied = TALLY_SIZE * len(block.queues)
    _merge_buffers(member, extras_P[num_tallied:])
    yield from _settle(member, block, extras_P[:num_tallied])
    if work.round == block.last_round:
        member.clock.open_blocks = [each for each in member.clock.open_blocks if each is not block]
        member.digest_round = work.round if block.order.digest else 0
        member.sends_sketch = block.order.sketch
    if work.num_steps:
        report.add_compute_time(work.num_samples, work.num_steps, work.compute_s, began_s)
    member.cohort, member.report_rounds = work.shares.cohort, {work.round}
    yield from step.finish_round(member, work, began_s)


def _apply(
    member: GroupMember, contribution: Contribution, agreed: SyncResult, memory: Memories
) -> None:
    """Move the global parameters, and keep the steps that were taken during the exchange."""
    sent_N, member.clock.sent_params_N = member.clock.sent_params_N, None
    newer_N = None if sent_N is None else sent_N.neg_().add_(member.learner.vector())
    step.apply(member, contribution, agreed, memory)
    if newer_N is not None:
        member.learner.load_vector(newer_N.add_(member.global_params()))


def _merge_buffers(member: GroupMember, total: Tensor) -> None:
    buffers = member.buffers
    clock = member.clock
    changed = total[: len(buffers)].nonzero().flatten().tolist()
    clock.changing_buffers = {*(clock.changing_buffers or ()), *changed}
    if buffers.learned:
        buffers.load_late_means(total[len(buffers) :], clock.sent_buffers)


def _settle(member: GroupMember, block: TimedBlock, rows: Tensor) -> EffectGenerator[None]:
    """Update the queues, the schedule and the clock with the tallies of all agents."""
    clock = member.clock
    values = rows.view(-1, TALLY_SIZE).tolist()
    tallies = {
        name: Tally(int(row[0]), int(row[1]), *row[2:])
        for name, row in zip(block.queues, values, strict=True)
    }
    trained, block.queues = settle(block.queues, tallies, block.order.shares, block.kept)
    block.num_left -= sum(map(count_positions, trained.values()))
    block.num_taken -= count_positions(trained.get(member.name, ()))
    block.schedule.advance_to(block.committed_step)
    member.pending_report.trained = {name: merge_spans(spans) for name, spans in trained.items()}
    clock.speeds = {**clock.speeds, **{name: t.samples_per_s for name, t in tallies.items()}}
    clock.began_s = clock.anchor_s + mean_end_s(tallies)
    clock.anchor_s = yield effects.CollectiveEndTime()
    if member.receives_samples and block.num_left:
        yield effects.ReviseLease(block.order, block.own_lease)
