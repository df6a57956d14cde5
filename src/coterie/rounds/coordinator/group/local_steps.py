"""Ends a script's rounds of local steps where it needs the common weights."""

from __future__ import annotations

import math

from coterie.errors import TrainingError
from coterie.rounds.coordinator.decisions.script_steps import is_between_steps, script_barriers
from coterie.rounds.coordinator.decisions.script_strategies import agrees_after_rounds, has_own_loop
from coterie.rounds.coordinator.group.script_shares import is_testing_locally
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.log import events
from coterie.sync.parser import parse

OBSTACLE_KEY = "local steps obstacle"
LAST_STEP_KEY = "last step of the script"
UNSHARED_END_ERROR = (
    "The script has left its loop between two synchronisations of {strategy}, so its weights do "
    "not match the steps that it has counted. Run it again with --resume and --strategy auto, or "
    "end it with --set until.steps=N."
)
NUM_SINGLE_ROUNDS = 2  # in a block


def rule_out_local_steps(run: Run, obstacle: str) -> None:
    """Keep `auto` from local steps for the rest of the run, also under later coordinators."""
    if not (run.progress.local_obstacle or run.planning.requested_strategy):
        run.progress.local_obstacle = run.planning.replan_cause = obstacle
        run.outbox.log(events.Agreed(key=OBSTACLE_KEY, value=obstacle))


def end_round_at(run: Run, last_step: int) -> None:
    """Have restarted scripts synchronise after their last step, or raise TrainingError."""
    strategy = run.planning.strategy
    assert strategy is not None
    is_possible = last_step and agrees_after_rounds(strategy) and run.rounds.steps_in_lockstep
    if not is_possible or run.progress.last_script_step == last_step:
        raise TrainingError(UNSHARED_END_ERROR.format(strategy=strategy))
    run.outbox.log(events.Agreed(key=LAST_STEP_KEY, value=str(last_step)))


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
    return is_new or is_testing_locally(run) or bool(run.stop_reason or run.progress.local_obstacle)


def steps_until_barrier(run: Run) -> float:
    """Return how many more steps may be issued before the script evaluates, saves or ends."""
    progress = run.progress
    strategy = run.planning.strategy
    if strategy is None or not strategy.has_local_steps:
        return math.inf
    num_issued = progress.ledger.num_issued_steps
    step = num_issued + (progress.script_steps.first if progress.script_steps else 0)
    barriers = script_barriers(run)
    distances = [num - step % num for num in (barriers.interval_steps if barriers else ())]
    distances.append(progress.last_script_step - num_issued)
    return min((each for each in distances if each > 0), default=math.inf)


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
    if not strategy.has_local_steps or run.rounds_for(strategy).scripts_meet_at_barriers:
        return False
    is_free = counts or not run.planning.requested_strategy
    return is_free and not is_between_steps(run)
