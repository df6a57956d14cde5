"""Opens and closes the agents' queues, and ends their rounds by the coordinator's clock.

Between two exchanges, the ledger is idle and the global model stands still. Evaluations,
checkpoints and new groups use that model, while `fill_queues` keeps the agents training.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from coterie.coordinator.decisions.measurements import record_exchange
from coterie.coordinator.decisions.quality_limits import (
    is_plan_unsafe,
    is_probe_due,
    limit_queues,
    record_round,
)
from coterie.coordinator.decisions.replanning import announce_approximation
from coterie.coordinator.rounds.compare_weights import (
    is_check_due,
    may_round_differently,
    send_realignment,
)
from coterie.coordinator.rounds.fill_queues import fill_queues, num_unleased
from coterie.coordinator.rounds.kept_samples import assign_kept_chunks, forget_transfers
from coterie.coordinator.rounds.local_steps import rule_out_local_steps
from coterie.coordinator.rounds.schedule import drain_rounds, expected_round_s, log_ledger_if_due
from coterie.coordinator.state.agents import STUCK_ROUNDS
from coterie.coordinator.state.run_report import log_final
from coterie.coordinator.state.run_state import Run
from coterie.coordinator.waits import Steps, Wait
from coterie.leases import MIN_MEMBER_SAMPLES, count_positions
from coterie.planner.cost.timed_rounds import MIN_ROUND_S
from coterie.runs.log import events
from coterie.sync.parser import parse
from coterie.transport.control.timed_messages import CloseQueue, EndRound, OpenQueue

MAX_PAUSE_FRACTION = 0.02  # `auto` lengthens its rounds if their exchanges cost more than this.
MAX_STRETCH = 4.0  # of the planned length


def open_queues(run: Run, shares: Mapping[str, int]) -> Steps:
    """Let the agents that hold the model take local steps with these batch sizes."""
    membership = run.membership
    queues = run.progress.queues
    strategy = run.planning.strategy
    assert strategy is not None
    if not run.progress.ledger.is_idle:
        yield from drain_rounds(run)
    if run.is_interrupted:
        return
    if not queues.by_agent:
        queues.round_began_s = run.now_s
    queues.shares = shares
    queues.strategy = run.progress.issued_strategy = repr(strategy)
    membership.has_equal_optimizers = False
    announce_approximation(run, strategy, len(shares))
    version = membership.group.version
    for name in sorted(membership.up_to_date & shares.keys() - queues.by_agent.keys()):
        device = membership.members[name].device
        assert device is not None
        queue = queues.open(name, version, device.samples_per_s(shares[name]))
        order = OpenQueue(group_version=version, queue=queue.id, strategy=queues.strategy)
        run.outbox.send(name, order)
    limit_queues(run)
    forget_transfers(run, membership.members)
    assign_kept_chunks(run)
    fill_queues(run)


def train_timed_round(
    run: Run, shares: Mapping[str, int], unless: Callable[[], object] = lambda: False
) -> Steps:
    """Let the agents train until their round is due, and commit it.

    If `unless` becomes true earlier, the round stays open, and the next call continues it.
    """
    if run.job.script and is_plan_unsafe(run):  # Its loops can leave timed rounds only together.
        rule_out_local_steps(run, "local steps would cost this script quality")
    yield from open_queues(run, shares)
    queues = run.progress.queues

    def is_cut_short() -> bool:
        return run.is_interrupted or bool(run.reached_limit()) or run.is_epoch_end_awaited

    yield Wait(
        lambda: is_cut_short() or _is_round_due(run) or bool(unless()),
        "agents to finish their rounds",
        lambda: [name for name, queue in queues.by_agent.items() if queue.num_waiting],
        expected_s=STUCK_ROUNDS * expected_round_s(run),
        is_group_work=True,
    )
    if not is_cut_short() and _is_round_due(run):
        yield from end_round(run)


def train_timed_for(run: Run, shares: Mapping[str, int], seconds: float) -> Steps:
    """Train with these batch sizes for a while, and wait until those steps are committed."""
    until_s = run.now_s + seconds
    while run.now_s < until_s and not (run.is_interrupted or run.reached_limit()):
        if run.is_epoch_end_awaited:
            break
        yield from train_timed_round(run, shares, unless=lambda: run.now_s >= until_s)
    yield from commit_and_close(run)


def _is_round_due(run: Run) -> bool:
    queues = run.progress.queues
    if any(queue.has_failed or queue.awaits_round for queue in queues.by_agent.values()):
        return True
    if not queues.num_trained:
        return False
    if not queues.num_waiting or run.is_save_requested:
        return True
    left_s = (num_unleased(run) + queues.num_waiting) / queues.samples_per_s
    if left_s < queues.exchange_s:
        return False  # The last exchange would have to wait for this one.
    # The agents finish their current steps first.
    if queues.num_trained + sum(queues.shares.values()) >= queues.max_round_samples:
        return True
    length_s = _round_length_s(run)
    # The last rounds halve the remaining time, so that the agents end close to each other.
    return run.now_s >= queues.round_began_s + min(length_s, max(left_s, length_s / 4))


def _round_length_s(run: Run) -> float:
    """Return the planned length of a round, which `auto` adapts to the measured exchanges."""
    queues = run.progress.queues
    strategy = run.planning.strategy
    assert strategy is not None
    planned_s = strategy.steps_per_sync * queues.step_s
    if run.planning.requested_strategy:
        return planned_s
    for_pause_s = min(MAX_STRETCH * planned_s, queues.pause_s / MAX_PAUSE_FRACTION)
    return max(planned_s, for_pause_s, MIN_ROUND_S)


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
