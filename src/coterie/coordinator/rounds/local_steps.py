"""Ends a script's rounds of local steps where it needs the common weights."""

from __future__ import annotations

import math

from coterie.coordinator.decisions.script_steps import is_between_steps, script_barriers
from coterie.coordinator.decisions.script_strategies import has_own_loop
from coterie.coordinator.state.run_state import Run
from coterie.runs.log import events
from coterie.sync.parser import parse

OBSTACLE_KEY = "local steps obstacle"
NUM_SINGLE_ROUNDS = 2  # in a block


def rule_out_local_steps(run: Run, obstacle: str) -> None:
    """Keep `auto` from local steps for the rest of the run, also under later coordinators."""
    if not (run.progress.local_obstacle or run.planning.requested_strategy):
        run.progress.local_obstacle = run.planning.replan_cause = obstacle
        run.outbox.log(events.Agreed(key=OBSTACLE_KEY, value=obstacle))


def needs_single_steps(run: Run) -> bool:
    """Return whether a script's next rounds of local steps must each have a single step.

    The first ones show, without a restart, whether it uses its weights in every step. The last ones
    of a stopped run let it save the common weights in the step in which it notices the stop.
    """
    strategy = run.planning.strategy
    assert strategy is not None
    if run.planning.requested_strategy or not (strategy.has_local_steps and has_own_loop(run)):
        return False
    # The second block is issued before the script has passed its first step.
    is_new = run.progress.num_local_rounds < 2 * NUM_SINGLE_ROUNDS
    return is_new or bool(run.stop_reason or run.progress.local_obstacle)


def steps_until_barrier(run: Run) -> float:
    """Return how many more steps may be issued before the script is known to evaluate or save."""
    strategy = run.planning.strategy
    barriers = script_barriers(run)
    if barriers is None or strategy is None or not strategy.has_local_steps:
        return math.inf
    stated = run.progress.script_steps
    step = run.progress.ledger.num_issued_steps + (stated.first if stated else 0)
    return min((num - step % num for num in barriers.interval_steps), default=math.inf)


def has_lost_local_steps(run: Run) -> bool:
    """Return whether a lost agent's samples belong to steps that the scripts have already counted.

    Training them would take steps that a script does not take alone. Only a user who names the
    strategy for a hand-written loop has accepted that.
    """
    text = run.progress.issued_strategy
    if not (text and has_own_loop(run)) or run.final_failure or run.progress.script_end_reason:
        return False
    strategy = parse(text)
    counts = any(each.ready and each.ready.counts_steps for each in run.membership.members.values())
    is_fixed = strategy.has_local_steps and not strategy.is_timed
    is_free = counts or not run.planning.requested_strategy
    return is_fixed and is_free and not is_between_steps(run)
