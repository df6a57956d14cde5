"""Commits the steps that agents have taken from their queues, and closes the queues.

Only timed rounds open queues, but a queue can outlive their plan. The other protocols and the end
of a run therefore close queues too.
"""

from __future__ import annotations

from collections.abc import Iterable

from coterie.cluster.transport.control.timed_messages import CloseQueue, EndRound
from coterie.leases import MIN_MEMBER_SAMPLES, count_positions
from coterie.rounds.coordinator.decisions.measurements import record_exchange
from coterie.rounds.coordinator.decisions.quality_limits import is_probe_due, record_round
from coterie.rounds.coordinator.group.compare_weights import (
    is_check_due,
    may_round_differently,
    send_realignment,
)
from coterie.rounds.coordinator.group.fill_queues import fill_queues
from coterie.rounds.coordinator.group.schedule import expected_round_s, log_ledger_if_due
from coterie.rounds.coordinator.state.agents import STUCK_ROUNDS
from coterie.rounds.coordinator.state.run_report import log_final
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.waits import Steps, Wait
from coterie.runs.log import events
from coterie.sync.parser import parse


def end_round(run: Run, is_last: bool = False) -> Steps:
    """Have the agents exchange their steps so far, and wait until all have reported the result."""
    group = run.membership.group
    progress = run.progress
    queues = progress.queues
    order = _issue_round(run, is_last)
    for name in group.members:
        queue = queues.by_agent.get(name)
        run.outbox.send(name, order.model_copy(update={"queue": queue.id if queue else ""}))
    queues.round_began_s = run.now_s
    queues.is_closing = is_last
    queues.reports.clear()
    if queues.scaling is not None:
        fill_queues(run)

    def missing() -> list[str]:
        return [name for name in group.members if name not in queues.reports]

    yield Wait(
        lambda: run.membership.is_aborted or len(queues.reports) == len(group.members),
        "agents to finish their rounds",
        missing,
        expected_s=STUCK_ROUNDS * expected_round_s(run),
        is_group_work=True,
    )
    queues.is_closing = False
    if run.membership.is_aborted:
        return
    if not run.is_epoch_end_awaited:  # The next epoch would begin without the evaluation.
        progress.ledger.finalize()  # Every agent holds the round, so no failure can undo it.
        log_final(run)
    record_exchange(run, min(report.background_s for report in queues.reports.values()))
    record_round(run, queues.reports.values())
    if queues.num_waiting and not is_last:  # Otherwise no steps have hidden the exchange.
        queues.pause_s = min(report.exchange_s for report in queues.reports.values())
    ended = [name for name, queue in queues.by_agent.items() if is_last or queue.is_closed]
    close_queues(run, ended)


def _issue_round(run: Run, is_last: bool) -> EndRound:
    """Give the round its numbers in the ledger and the log, and return its order."""
    ledger = run.progress.ledger
    queues = run.progress.queues
    log_ledger_if_due(run)
    send_realignment(run, ledger.committed)
    if is_checked := is_check_due(run):
        run.membership.checks.requested_s = run.now_s
    order = EndRound(
        group_version=run.membership.group.version,
        queue="",
        first_round=ledger.next_round,
        num_untrained={e: count_positions(s) for e, s in sorted(ledger.free.items()) if s},
        num_steps=ledger.num_steps,
        batch=run.job.batch,
        strategy=queues.strategy,
        is_last=is_last,
        is_probe=is_probe_due(run),
        trust=run.planning.trust,
        digest=is_checked,
        sketch=is_checked and may_round_differently(run),
    )
    for data_epoch in order.num_untrained:
        run.outbox.log(
            events.Block(
                term=order.group_version,
                first_round=ledger.next_round,
                data_epoch=data_epoch,
                spans=(),
                shares=dict(queues.shares),
                every=parse(order.strategy).steps_per_sync,
                strategy=order.strategy,
                batch=order.batch,
                parts=(),
                least=MIN_MEMBER_SAMPLES,
                first_step=order.num_steps,
            )
        )
        ledger.issue_timed(data_epoch, order.batch)
    return order


def commit_and_close(run: Run) -> Steps:
    """End all local steps with a last round. If the group is aborted, the queues stay open."""
    queues = run.progress.queues
    if run.membership.is_aborted:
        return
    if queues.num_held:
        yield from end_round(run, is_last=True)
    else:
        close_queues(run, queues.by_agent)


def close_queues(run: Run, names: Iterable[str]) -> None:
    """Discard these agents' uncommitted steps. Call it only while no round is being exchanged."""
    for name in list(names):
        queue = run.progress.queues.close(name)
        if name in run.membership.members:
            run.outbox.send(name, CloseQueue(queue=queue.id))


def follow_new_group(run: Run) -> None:
    """Close the queues that a new group lacks, and repeat leases that may be lost."""
    acks = run.membership.group_acks
    for name, queue in list(run.progress.queues.by_agent.items()):
        if name not in acks or acks[name].queue != queue.id:
            close_queues(run, [name])
        elif run.membership.group.at_once:
            for lease in queue.unfinished:
                run.outbox.send(name, lease)
