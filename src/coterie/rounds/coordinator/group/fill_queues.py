"""Keeps the agents' queues filled under timed rounds, whatever else the run is waiting for.

An agent gets another lease whenever it has finished one, so its real speed decides its share of the
samples. The leases shrink towards the end of the run, so that all agents finish together.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from coterie.cluster.transport.control.timed_messages import QueuedLease, QueueProgress
from coterie.leases import (
    MIN_MEMBER_SAMPLES,
    Span,
    count_positions,
    count_steps,
    split_spans,
    subtract_spans,
)
from coterie.rounds.coordinator.decisions.guesses import max_lease_samples
from coterie.rounds.coordinator.decisions.script_steps import max_leased_steps
from coterie.rounds.coordinator.group.kept_samples import positions_for, send_chunks
from coterie.rounds.coordinator.state.queues import AgentQueue
from coterie.rounds.coordinator.state.run_state import Run
from coterie.sync.sample_queues import lease_size, num_within_steps

MIN_LEASE_S, MAX_LEASE_S = 0.05, 0.25  # Each lease costs two messages.
MIN_QUEUE_S, MAX_QUEUE_S = 0.5, 2.0  # A queue must outlast a round trip to a busy coordinator.
MIN_QUEUED_BATCHES = 2
MIN_HELD_BATCHES = 4  # which are queued, or trained and not committed
# While an exchange is delayed, an agent takes at most the larger of these without committing.
MAX_OPEN_STEPS, MAX_OPEN_ROUNDS = 1024, 4


def handle_progress(run: Run, name: str, progress: QueueProgress) -> None:
    """Record that an agent has finished a lease, and send it the next one."""
    queues = run.progress.queues
    queue = queues.by_agent.get(name)
    if queue is None or queue.id != progress.queue:
        return
    with queues.changing(name):
        queue.record(progress)
    if progress.num_samples and math.isfinite(progress.loss):
        run.progress.recent_loss.add(progress.loss, progress.num_samples, progress.num_finished)
    fill_queues(run, [name])


def fill_queues(run: Run, names: Iterable[str] | None = None) -> None:
    """Lease samples to these agents, or to all, until their queues are long enough."""
    queues = run.progress.queues
    if not queues.by_agent or queues.is_closing or run.stop_reason or run.reached_limit():
        return
    if names is None or not queues.num_waiting:
        names = queues.by_agent
    working = [name for name in names if _is_working(run, name)]
    working.sort(key=lambda name: -queues.by_agent[name].samples_per_s)
    wanting = working
    while wanting:  # The agents take turns, so that all of them are in the same epoch.
        wanting = [name for name in wanting if _lease_to(run, name)]
    for name in working:  # The leased samples are requested first.
        send_chunks(run, name)


def _is_working(run: Run, name: str) -> bool:
    queues = run.progress.queues
    is_planned = name in queues.shares and name in run.membership.up_to_date
    return is_planned and not queues.by_agent[name].has_failed


def num_unleased(run: Run) -> float:
    """Return about how many samples the job's limits still allow to be leased."""
    return min(_num_within_epochs(run), _num_steps_left(run) * run.job.batch)


def _unleased(run: Run) -> dict[int, tuple[Span, ...]]:
    return run.progress.queues.unleased(run.progress.ledger.free)


def _num_within_epochs(run: Run, max_epochs: float = math.inf) -> float:
    ledger = run.progress.ledger
    max_epochs = min(max_epochs, run.job.until.get("epochs", math.inf))
    num_unopened = (max_epochs - ledger.num_epochs - len(ledger.free)) * ledger.num_train
    return max(0.0, num_unopened + sum(map(count_positions, _unleased(run).values())))


def _num_steps_left(run: Run) -> float:
    if math.isinf(max_steps := max_leased_steps(run)):
        return math.inf
    ledger = run.progress.ledger
    num_steps = ledger.num_steps
    for epoch, spans in _unleased(run).items():
        num_steps += count_steps(ledger.num_free(epoch), run.job.batch)
        num_steps -= count_steps(count_positions(spans), run.job.batch)
    return max(0.0, max_steps - num_steps)


def _max_open_epochs(run: Run) -> float:
    """Return how many epochs may begin before the results of earlier ones are known."""
    ledger = run.progress.ledger
    num_begun = ledger.num_epochs + len(ledger.free)
    if run.schedule_follows != "nothing":
        return max(num_begun, run.progress.num_ended_epochs + 1)
    if run.job.has_patience:  # It counts evaluations, so none may be skipped.
        return run.results.last_scored_epoch + 2 * run.job.score_every - 0.25
    return math.inf


def _lease_to(run: Run, name: str) -> bool:
    """Append a lease to an agent's queue if it needs one, and return whether it got one."""
    queues = run.progress.queues
    ledger = run.progress.ledger
    batch = queues.shares[name]
    num_allowed = _num_within_epochs(run, _max_open_epochs(run))
    num_left = min(num_allowed, num_unleased(run))
    num_wanted = _num_wanted(run, queues.by_agent[name], batch, num_left)
    num_wanted = min(num_wanted, max_lease_samples(run, name))
    if not (num_wanted and num_allowed):
        return False

    choices = {epoch: spans for epoch, spans in _unleased(run).items() if spans}
    if not choices or num_left >= ledger.num_train + sum(map(count_positions, choices.values())):
        choices[ledger.num_epochs + len(ledger.free)] = ((0, ledger.num_train),)
    epoch, positions = positions_for(run, name, choices)
    num_in_epoch = count_positions(choices[epoch])
    num_available = math.ceil(min(num_in_epoch, max(MIN_MEMBER_SAMPLES, num_allowed)))
    if math.isfinite(num_steps := _num_steps_left(run)):
        sizes = num_in_epoch, ledger.num_train, run.job.batch
        num_available = min(num_available, num_within_steps(math.ceil(num_steps), *sizes))
    if not (positions and num_available):
        return False
    if MIN_MEMBER_SAMPLES <= count_positions(positions) < min(batch, num_available):
        batch = count_positions(positions)  # These are the last samples that the agent keeps.
    size = lease_size(min(num_wanted, count_positions(positions)), num_available, batch)
    spans = split_spans(positions, size)[0]
    if num_missing := size - count_positions(spans):
        spans += split_spans(subtract_spans(choices[epoch], spans), num_missing)[0]
    ledger.free.setdefault(epoch, choices[epoch])
    _send_lease(run, name, epoch, spans)
    return True


def _num_wanted(run: Run, queue: AgentQueue, batch: int, num_left: float) -> float:
    """Return the size of an agent's next lease, or 0 if it should not get one now."""
    queues = run.progress.queues
    plan = run.planning.plan
    assert plan is not None
    round_samples = max(plan.round_s, queues.exchange_s) * queue.samples_per_s
    if queue.num_trained >= max(MAX_OPEN_STEPS * batch, MAX_OPEN_ROUNDS * round_samples):
        return 0.0
    group_per_s = queues.samples_per_s
    # One round is being exchanged while the next one is trained.
    max_held = 2 * queues.max_round_samples * queue.samples_per_s / group_per_s
    num_allowed = max(max_held, MIN_HELD_BATCHES * batch) - queue.num_held
    if not run.progress.ledger.is_idle:  # A step during the exchange measures the drift.
        num_allowed += batch
    if num_allowed <= 0:
        return 0.0
    num_waiting = queues.num_waiting
    left_s = (num_left + num_waiting) / group_per_s
    epoch_s = run.progress.ledger.num_train / group_per_s
    queue_s = min(MAX_QUEUE_S, max(MIN_QUEUE_S, epoch_s / 4)) + run.planning.report_delay_s
    queue_s = min(queue_s, left_s / 2)
    if queue.num_waiting >= max(MIN_QUEUED_BATCHES * batch, queue_s * queue.samples_per_s):
        return 0.0
    finish_s = (queue.num_waiting + batch) / queue.samples_per_s
    if num_waiting and finish_s > left_s and _can_any_finish_before(run, finish_s):
        return 0.0  # The others would have to wait for this batch.
    lease_s = min(MAX_LEASE_S, max(MIN_LEASE_S, plan.round_s / 8), queue_s / 2)
    return max(batch, min(lease_s * queue.samples_per_s, num_allowed, max_held / 4))


def _can_any_finish_before(run: Run, finish_s: float) -> bool:
    """Return whether an agent could train its queue and one more batch in less than this time."""
    queues = run.progress.queues
    return any(
        (queue.num_waiting + queues.shares[name]) / queue.samples_per_s < finish_s
        for name, queue in queues.by_agent.items()
        if _is_working(run, name)
    )


def _send_lease(run: Run, name: str, epoch: int, spans: tuple[Span, ...]) -> None:
    queues = run.progress.queues
    ledger = run.progress.ledger
    queue = queues.by_agent[name]
    batch = run.job.batch
    steps_per_sample = queues.samples_per_s / queue.samples_per_s / batch
    first_step = (
        ledger.num_steps + queues.num_trained / batch + queue.num_waiting * steps_per_sample
    )
    last_step = first_step + count_positions(spans) * steps_per_sample
    # A scheduler may refuse to go beyond the run's last step.
    final_step = ledger.num_steps + (queues.num_held + _num_within_epochs(run)) / batch
    final_step = min(final_step, run.job.until.get("steps", math.inf)) - 1
    lease = QueuedLease(
        queue=queue.id,
        number=queue.num_leases,
        data_epoch=epoch,
        spans=spans,
        batch=queues.shares[name],
        first_step=min(first_step, final_step),
        last_step=min(last_step, final_step),
        epoch_loss=run.progress.epoch_loss,
        epoch_scores=run.epoch_scores,
        anchor_epoch=ledger.anchor_epoch,
        scaling=queues.scaling,
    )
    queues.add(name, lease)
    run.outbox.send(name, lease)
