"""Issues rounds in blocks, which are long enough to be cheap but still allow quick replanning."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

from coterie.cluster.transport.control import messages
from coterie.config.best_metric import WantedWeights, best_metric_of
from coterie.leases import MIN_MEMBER_SAMPLES
from coterie.planner.cost.communication import profile_of
from coterie.planner.cost.goodput import world_for
from coterie.planner.cost.memory import with_strategy_memory
from coterie.planner.partition.batch_shares import uniform_batch
from coterie.rounds.coordinator.decisions.measurements import NUM_AGREEING
from coterie.rounds.coordinator.decisions.replanning import announce_approximation
from coterie.rounds.coordinator.decisions.simulators import has_adaptive_evaluation, trusted_players
from coterie.rounds.coordinator.group.balance import balance_block
from coterie.rounds.coordinator.group.compare_weights import (
    is_check_due,
    may_round_differently,
    send_realignment,
)
from coterie.rounds.coordinator.group.kept_samples import KeptPlan, deal_block, plan_kept_samples
from coterie.rounds.coordinator.group.local_steps import (
    NUM_SINGLE_ROUNDS,
    needs_single_steps,
    steps_until_barrier,
)
from coterie.rounds.coordinator.group.script_shares import script_shares
from coterie.rounds.coordinator.owners import parts_for_shares
from coterie.rounds.coordinator.state.agents import STUCK_ROUNDS
from coterie.rounds.coordinator.state.run_report import log_ledger
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state.sample_ledger import LeasedBlock
from coterie.rounds.coordinator.waits import Steps, Wait
from coterie.runs.log import events
from coterie.world import World

BLOCK_S = 0.3
MAX_BLOCK_OVERRUN = 4  # A run can stop only after a block, so that must not last much longer.
UNTIMED_ROUNDS = 4  # in the block of a script whose rounds have not been measured yet
LOOKAHEAD_S = 0.15  # the next block is issued this long before the current one ends
ALONE_LOOKAHEAD_S = 0.5  # a single agent has no shares to correct
LONG_ROUND_S = 1.0  # Such a round is not issued ahead while an agent is about to join.
FIRST_ROUND_S = 5.0  # a shortened first round lets reports correct the shares
MAX_FIRST_SYNC_FRACTION = 0.02  # limit for the synchronisation's part of that round
LEDGER_INTERVAL_S = 300.0  # The log needs its blocks only from a logged ledger on.
LOGGED_BLOCK_FIELDS = {
    *("term", "first_round", "data_epoch", "spans", "shares"),
    *("every", "strategy", "batch", "parts", "least", "grid"),
}


def issue_block(run: Run, shares: Mapping[str, int]) -> int:
    """Send the group its next block of rounds, and return the number of the first round.

    Nothing is sent if all steps or epochs of the job are issued, or if the current epoch must end
    first.
    """
    strategy = run.planning.strategy
    ledger = run.progress.ledger
    membership = run.membership
    assert strategy is not None
    first_round = ledger.next_round
    shares, keeps_whole = script_shares(run, shares) if run.job.script else (shares, False)
    # A robust aggregation rule needs every contribution, however small.
    min_samples = 1 if strategy.exchange.required_members() > 1 else MIN_MEMBER_SAMPLES
    num_rounds, num_steps = _block_size(run)
    may_issue = num_steps > 0 and not run.is_epoch_end_awaited
    has_samples = ledger.next_epoch in ledger.free or ledger.next_epoch < max_epochs(run)
    if not (may_issue and has_samples):
        return first_round
    kept = _plan_kept(run, shares, num_rounds, num_steps)
    shares = kept.shares if kept else shares
    rollout = _rollout_order(run)
    leased = _lease(run, shares, num_rounds, num_steps, min_samples)
    if leased is None:
        return first_round
    if kept:
        leased = deal_block(run, leased, kept)
    elif not leased.grid:
        leased = balance_block(run, leased)
    membership.has_equal_optimizers &= not strategy.has_local_steps
    if strategy.has_local_steps:
        run.progress.num_local_rounds += ledger.next_round - first_round
    run.progress.issued_strategy = repr(strategy)
    announce_approximation(run, strategy, len(membership.group.members))
    is_checked = is_check_due(run)
    block = messages.Block(
        term=membership.group.version,
        first_round=leased.first_round,
        data_epoch=leased.data_epoch,
        spans=leased.spans,
        shares=dict(shares),
        every=num_steps,
        strategy=run.progress.issued_strategy,
        batch=common_batch(run),
        epoch_loss=run.progress.epoch_loss,
        epoch_scores=run.epoch_scores,
        trust={name: trust for name, trust in run.planning.trust.items() if name in shares},
        digest=is_checked,
        sketch=is_checked and may_round_differently(run),
        tells=_report_round(run, leased.first_round, leased.last_round),
        parts=leased.parts,
        least=min_samples,
        grid=leased.grid,
        keeps_whole=keeps_whole,
        hands_out=not run.progress.edits_gradients,
        anchor_epoch=ledger.anchor_epoch,
        chunks=dict(kept.chunks) if kept else {},
        rollout=rollout,
    )
    _send_block(run, block)
    return first_round


def wanted_weights(run: Run) -> WantedWeights:
    """Describe the weights that an agent should send after it has evaluated them."""
    ledger = run.progress.ledger
    results = run.results
    awaited = results.awaited_best
    if run.rounds.evaluates_after_rounds:
        num_steps = ledger.num_issued_steps
        num_epochs = ledger.num_epochs_issued
    else:
        num_steps = ledger.num_steps
        num_epochs = ledger.num_epochs_learned
    return WantedWeights(
        best=best_metric_of(run.job.best, run.job.task.scores if run.job.task else ()),
        known_value=results.best_value if awaited is None else awaited.value,
        num_steps=num_steps,
        num_epochs=num_epochs if run.simulator else round(num_epochs, 3),
    )


def _rollout_order(run: Run) -> messages.RolloutOrder | None:
    if not run.shares_rollouts:
        return None
    wanted = wanted_weights(run) if has_adaptive_evaluation(run) else None
    minutes = run.done()["minutes"] + len(run.progress.ledger.issued) * expected_round_s(run) / 60
    return messages.RolloutOrder(players=trusted_players(run), wanted=wanted, minutes=minutes)


def _plan_kept(
    run: Run, shares: Mapping[str, int], num_rounds: int, round_steps: int
) -> KeptPlan | None:
    if not any(map(run.keeps_samples, run.membership.group.members)):
        return None
    num_steps = num_rounds * round_steps
    return plan_kept_samples(run, shares, num_steps, group_world(run).subset(tuple(shares)).devices)


def _send_block(run: Run, block: messages.Block) -> None:
    if block.digest:
        run.membership.checks.requested_s = run.now_s
    send_realignment(run, block.first_round - 1)
    # Logged before it is sent, so that the next coordinator knows it as well.
    run.outbox.log(events.Block(**block.model_dump(include=LOGGED_BLOCK_FIELDS)))
    run.send_to_group(block)


def _block_size(run: Run) -> tuple[int, int]:
    """Return the next block's number of rounds and steps per round, within the job's step limit."""
    assert run.planning.plan is not None
    block_s = BLOCK_S * _lookahead_s(run) / LOOKAHEAD_S
    num_rounds = 1 if run.shares_rollouts else max(1, round(block_s / run.planning.plan.round_s))
    num_steps = _round_steps(run)
    if run.job.script is not None:  # Its plan knows the model's time, but not that of its loop.
        measured_s = run.measurements.throughput.median_round_s()
        most = math.ceil(MAX_BLOCK_OVERRUN * block_s / measured_s) if measured_s else UNTIMED_ROUNDS
        num_rounds = min(num_rounds, most)
    if needs_single_steps(run):
        num_rounds, num_steps = NUM_SINGLE_ROUNDS, 1
    num_issued = run.progress.ledger.num_issued_steps
    role = run.progress.main_role
    limit = min(run.job.until.get("steps", math.inf), role.trial_end_step)
    if role.return_step > num_issued:
        limit = min(limit, role.return_step)
    # A round ends with a script's last step, so that the script saves synchronised weights.
    stated = (each.ready.max_steps for each in run.membership.members.values() if each.ready)
    if (last_step := max(stated, default=0)) > num_issued:
        limit = min(limit, last_step)
    steps_left = min(limit - num_issued, steps_until_barrier(run))
    if steps_left >= num_rounds * num_steps:
        return num_rounds, num_steps
    steps_left = math.ceil(steps_left)
    if steps_left >= num_steps:
        return steps_left // num_steps, num_steps
    return 1, max(0, steps_left)


def _round_steps(run: Run) -> int:
    """Return the number of local steps in the next round.

    `auto` uses fewer while the batch shares are based only on the initial timings. It does not if
    that is expensive, or if the synchronisation is spread over the steps.
    """
    plan = run.planning.plan
    strategy = run.planning.strategy
    members = run.membership.members
    assert plan is not None
    assert strategy is not None
    num_steps = strategy.steps_per_sync
    is_spread = strategy.overlap or strategy.num_fragments > 1 or not run.rounds.exchanges_together
    models = (members[name].step_time_model for name in plan.shares if name in members)
    if run.planning.requested_strategy or is_spread or all(models):
        return num_steps
    short_s = max(FIRST_ROUND_S, plan.exchange_s / MAX_FIRST_SYNC_FRACTION)
    num_short = max(NUM_AGREEING, math.ceil(num_steps * short_s / plan.round_s))
    return num_short if 2 * num_short <= num_steps else num_steps


def log_ledger_if_due(run: Run) -> None:
    """Log the sample ledger if its last entry is old, or if samples have become free again.

    Call this before issuing a round, so that a restarted coordinator can replay the log.
    """
    is_old = run.now_s >= run.progress.ledger_logged_s + LEDGER_INTERVAL_S
    if is_old or run.progress.ledger.has_unlogged_release:
        log_ledger(run)


def _lease(
    run: Run, shares: Mapping[str, int], num_rounds: int, num_steps: int, min_samples: int
) -> LeasedBlock | None:
    """Lease the samples of a block, or return None if every epoch is issued."""
    ledger = run.progress.ledger
    log_ledger_if_due(run)
    batch = common_batch(run)
    parts = parts_for_shares(run, shares)
    is_whole = sum(shares.values()) == run.job.batch and run.rounds.exchanges_together
    follows_loader = run.job.script is not None and run.job.script.order == "loader"
    if follows_loader and is_whole and batch is None and min_samples > 1:
        return ledger.lease_batches(shares, num_steps, num_rounds, max_epochs(run))
    return ledger.lease_rounds(
        shares, num_steps, num_rounds, max_epochs(run), batch, parts, min_samples
    )


def is_next_block_due(run: Run, awaited_round: int) -> bool:
    """Return whether the round that triggers the next block is done.

    Every agent of the newest round must have reported it, including the slowest one.
    """
    reported = run.progress.reported_rounds
    if run.progress.ledger.committed < awaited_round:
        return False
    return not missing_reports(run, min(awaited_round, max(reported.values(), default=0)))


def missing_reports(run: Run, last_round: int) -> list[str]:
    """Return the connected agents of the newest round that have not reported `last_round`."""
    present = run.membership.members.keys() & set(run.membership.group.members)
    reported = run.progress.reported_rounds
    cohort = run.progress.last_cohort
    return [name for name in cohort if name in present and reported.get(name, 0) < last_round]


def _awaited_round(run: Run, first_round: int) -> int:
    """Return the round that triggers the next block, which precedes a one-round block."""
    last_round = run.progress.ledger.next_round - 1
    if first_round >= last_round:
        return last_round if _is_change_expected(run) else first_round - 1
    return _report_round(run, first_round, last_round)


def _is_change_expected(run: Run) -> bool:
    """Return whether to schedule long rounds one at a time, because agents or samples arrive."""
    plan, strategy = run.planning.plan, run.planning.strategy
    assert plan is not None
    assert strategy is not None
    if plan.round_s < LONG_ROUND_S or strategy.overlap or run.job.script:
        return False
    newcomers = run.membership.members.keys() - plan.shares.keys() - run.planning.left_out
    return bool(newcomers) or run.is_data_arriving


def _report_round(run: Run, first_round: int, last_round: int) -> int:
    """Return the round after which agents report, early enough for the next block to arrive."""
    assert run.planning.plan is not None
    num_ahead = max(1, int(_lookahead_s(run) / run.planning.plan.round_s))
    return max(first_round, last_round - num_ahead)


def _lookahead_s(run: Run) -> float:
    """Return how early the next block is issued, which is longer if reports can be delayed."""
    planning = run.planning
    if not run.rounds.exchanges_together:  # A late report delays no other agent.
        return LOOKAHEAD_S
    is_alone = bool(planning.left_out) and len(run.membership.group.members) == 1
    return max(ALONE_LOOKAHEAD_S if is_alone else LOOKAHEAD_S, planning.report_delay_s)


def wait_for_block(run: Run, first_round: int) -> Wait:
    """Return a wait that ends when the next block is due."""
    # The lookahead may change meanwhile, but members report only the round that the block names.
    awaited_round = _awaited_round(run, first_round)
    return _wait_for_rounds(
        run, lambda: run.is_interrupted or is_next_block_due(run, awaited_round), awaited_round
    )


def train_blocks_for(run: Run, shares: Mapping[str, int], seconds: float) -> Steps:
    """Train with the given shares for a while, and wait until those rounds are committed."""
    ledger = run.progress.ledger
    began_s = run.now_s
    num_before = ledger.committed

    def is_enough_issued() -> bool:
        """Count the rounds that are still queued, since each may take longer than `seconds`."""
        num_done = ledger.committed - num_before
        num_issued = ledger.next_round - 1 - num_before
        if num_done <= 0 or num_issued <= 1:  # The first round is not timed.
            return False
        return (run.now_s - began_s) * num_issued / num_done >= seconds

    while not (is_enough_issued() or run.is_interrupted or run.reached_limit()):
        if run.membership.leaving_names:
            break
        first_round = issue_block(run, shares)
        if first_round == ledger.next_round:  # every epoch is issued
            break
        yield wait_for_block(run, first_round)
    yield from drain_rounds(run)


def drain_rounds(run: Run) -> Steps:
    """Wait until every issued round is committed."""
    run.rounds.request_reports()
    yield wait_for_issued_rounds(run)


def wait_for_issued_rounds(run: Run) -> Wait:
    """Return a wait that ends when every issued round is committed."""
    ledger = run.progress.ledger
    return _wait_for_rounds(
        run, lambda: run.membership.is_aborted or ledger.is_idle, ledger.next_round - 1
    )


def _wait_for_rounds(run: Run, condition: Callable[[], bool], last_round: int) -> Wait:
    reported = run.progress.reported_rounds
    return Wait(
        condition,
        "agents to finish their rounds",
        lambda: [n for n in run.membership.group.members if reported.get(n, 0) < last_round],
        expected_s=STUCK_ROUNDS * expected_round_s(run),
        is_group_work=True,
    )


def expected_round_s(run: Run) -> float:
    """Return the planned duration of a round, or the measured one if that is longer."""
    plan = run.planning.plan
    return max(plan.round_s, run.measurements.throughput.median_round_s()) if plan else 0.0


def max_epochs(run: Run) -> float:
    """Return how many epochs may be issued. For a script, only those that it has started count."""
    limit = run.job.until.get("epochs", math.inf)
    return limit if run.job.script is None else min(limit, run.progress.num_script_epochs)


def common_batch(run: Run) -> int | None:
    """Return the batch size that all agents share if they differ in local steps, or None."""
    strategy = run.planning.strategy
    assert strategy is not None
    if strategy.local_steps is None or not strategy.local_steps.has_dynamic_steps:
        return None
    return uniform_batch(run.job.batch, group_world(run).devices)


def group_world(run: Run) -> World:
    """Return the group's devices, with the strategy's memory subtracted from their capacity."""
    strategy = run.planning.strategy
    layout = run.layout
    assert strategy is not None
    assert layout is not None
    world = world_for(run.world.subset(run.membership.group.members), strategy)
    return with_strategy_memory(world, profile_of(strategy, layout))
