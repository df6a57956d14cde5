"""Averages an agent's local steps with those of the others, while it keeps training.

The agent trains from its queue all the time. When the coordinator ends a round, the agent copies
its parameters, and `timed_exchange` computes the new global ones during the next steps. The agent
then adds the difference between the two, so every step enters exactly one update. Training pauses
only for that copy and that addition, unless the coordinator has asked for single steps.
"""

from __future__ import annotations

from coterie.cluster.transport.control.messages import RoundSkipped
from coterie.cluster.transport.control.timed_messages import EndRound, ScaledRound
from coterie.errors import Aborted, TrainingError
from coterie.leases import count_positions, count_steps
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.queued_steps import beside_steps
from coterie.rounds.agents.group.recovery import wait_for_membership
from coterie.rounds.agents.group.round_state import NO_RESULT, PendingReport
from coterie.rounds.agents.group.timed_exchange import TimedExchange, TimedResult
from coterie.rounds.agents.group.timed_state import StepQueue, TakenStep
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.effects import EffectGenerator
from coterie.training.step_scaling import momentum_steps

MIN_GAP_S = 1e-9  # A gap of 0 would mean that the group was not aborted.


def end_round(member: GroupMember, order: EndRound) -> EffectGenerator[None]:
    """Exchange the steps so far, commit the result and report it.

    If the exchange is aborted, the steps stay in the model, and enter a round of the next group.
    """
    queue = member.queue
    if queue is None or queue.id != order.queue:
        queue = member.open_queue("", order.strategy)
    began_s = yield effects.Now()
    exchange = TimedExchange(member, queue, order)
    try:
        if order.is_last:
            yield from exchange.run()
        else:
            yield from _exchange_beside_steps(member, queue, exchange)
    except Aborted:
        if exchange.result is not None:  # It was complete before the end of the current step.
            yield from _commit(member, queue, exchange, began_s)
        yield from wait_for_membership(member)
    else:
        yield from _commit(member, queue, exchange, began_s)


def _exchange_beside_steps(
    member: GroupMember, queue: StepQueue, exchange: TimedExchange
) -> EffectGenerator[None]:
    """Train during the exchange. After scaled steps, the first gradient measures their drift."""
    if any(step.load for step in exchange.steps):
        member.learner.observe_gradient = exchange.probe.observe_gradient
    queue.num_probed = len(exchange.steps) if exchange.order.is_probe else 0
    try:
        yield from beside_steps(member, exchange.run())
    finally:
        member.learner.observe_gradient = None
        queue.num_probed = 0


def _commit(
    member: GroupMember, queue: StepQueue, exchange: TimedExchange, began_s: float
) -> EffectGenerator[None]:
    order = exchange.order
    result = exchange.result
    assert result is not None
    del queue.taken[: len(exchange.steps)]
    drift = exchange.probe.drift(exchange.update.correction_N)
    exchange.update.commit(member, keeps_steps=bool(queue.taken))
    queue.buffers.commit(result.buffers, exchange.sent_buffers)
    is_spoiled = bool(exchange.failure or exchange.outlier_reason)
    if not is_spoiled:
        queue.local.committed = exchange.local_values
    queue.schedule.commit(*_progress_after(order, result))
    member.committed_round = order.last_round
    member.last_result = NO_RESULT
    if order.is_last or is_spoiled or not queue.id:
        member.close_queue()
    member.size_history.num_steps += len(exchange.steps)
    if is_spoiled:
        yield from _report_failure(member, exchange, result)
    elif exchange.steps:
        member.num_skipped_rounds = 0

    report = member.pending_report = _describe_steps(exchange.steps)
    report.first_round, report.last_round = order.first_round, order.last_round
    report.cohort = member.membership.members
    report.trained = result.trained
    report.norms = result.norms
    load = sum(step.load for step in exchange.steps)
    scale = exchange.steps[-1].scale if exchange.steps else None
    if scale is not None and exchange.update.is_averaged and not is_spoiled:
        num_remembered = momentum_steps(member.learner.optimizer, scale)
        num_gradients = num_remembered + len(exchange.steps) - 1
        is_sparse = member.learner.rare_features.is_model_sparse
        report.scaled = ScaledRound(drift, load, num_gradients, is_sparse)
    report.background_s = result.seconds
    now_s = yield effects.Now()
    report.exchange_s = max(0.0, now_s - began_s - sum(step.compute_s for step in queue.taken))
    if result.digest is not None:
        report.digest = result.digest
        report.sketch = result.sketch
        report.digest_s = result.digest_s
        report.realign_s, member.realign_s = member.realign_s, 0.0
    if member.aborted_at_s is not None and queue.stepped_at_s is not None:
        report.gap_s = max(MIN_GAP_S, queue.longest_gap_s)
    queue.longest_gap_s = 0.0
    member.aborted_at_s = None
    member.committed_at_s = now_s
    yield from member.send_report()


def _progress_after(order: EndRound, result: TimedResult) -> tuple[int, int]:
    """Return the run's steps and its first incomplete epoch, as the coordinator's ledger does."""
    num_steps = order.num_steps
    next_epoch = max(order.num_untrained, default=-1) + 1
    for (epoch, num_before), done in zip(order.num_untrained.items(), result.trained, strict=True):
        num_after = num_before - sum(map(count_positions, done.spans.values()))
        num_steps += count_steps(num_before, order.batch) - count_steps(num_after, order.batch)
        if num_after:
            next_epoch = min(next_epoch, epoch)
    return num_steps, next_epoch


def _report_failure(
    member: GroupMember, exchange: TimedExchange, result: TimedResult
) -> EffectGenerator[None]:
    """Report an outlier or values that are not finite. End the run if no agent can train."""
    member.learner.reset_optimizer()
    member.num_skipped_rounds += 1
    num = member.num_skipped_rounds
    if result.have_all_failed or (not exchange.update.is_averaged and num > 1):
        raise TrainingError(exchange.failure)
    reason = exchange.failure or exchange.outlier_reason
    yield effects.SendMessage(
        RoundSkipped(round=member.committed_round, reason=reason, num_in_a_row=num)
    )


def _describe_steps(steps: list[TakenStep]) -> PendingReport:
    report = PendingReport(num_steps=len(steps))
    for step in steps:
        report.num_samples += step.num_samples
        report.loss_sum += step.loss_sum
        report.compute_s += step.compute_s
        report.excess_cost += step.excess_cost
        report.padding_s += step.padding_s
    middle = len(steps) // 2  # Two timings reveal a change of speed.
    elapsed_s = 0.0
    for half in filter(None, (steps[:middle], steps[middle:])):
        seconds = sum(step.compute_s for step in half)
        elapsed_s += seconds
        num_samples = sum(step.num_samples for step in half)
        report.add_compute_time(num_samples, len(half), seconds, elapsed_s)
    return report
