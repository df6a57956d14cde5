"""Decides whether a job can use rounds that end by the clock."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

from coterie.cluster.transport.control.script_barriers import ScriptBarriers
from coterie.config.support import unsupported
from coterie.planner.cost.run_length import planned_steps
from coterie.planner.cost.timed_rounds import MIN_RUN_STEPS
from coterie.rounds.coordinator.decisions.script_steps import (
    first_free_step,
    furthest_position,
    is_between_steps,
    known_script_steps,
    late_obstacle,
    script_barriers,
)
from coterie.rounds.coordinator.main_process import required_agent
from coterie.rounds.coordinator.state.run_state import Run
from coterie.sync.parser import parse
from coterie.sync.strategy import Strategy, chain
from coterie.sync.transforms import Timed
from coterie.world import Decision

MIN_BARRIER_STEPS = 16  # for each agent, since all wait for a step and an exchange at a barrier
MAX_MAIN_SLOWDOWN = 5.0  # A slower main process should move, which it cannot in timed rounds.


def timed_refusal(run: Run) -> str:
    """Return the message that explains why the job needs fixed rounds, or "" if it does not."""
    job = run.job
    ready = [each.ready for each in run.membership.members.values() if each.ready]
    if job.script is not None:
        if (barriers := script_barriers(run)) is None:
            return unsupported("timed/script")
        if not kept_strategy(run) and (obstacle := _script_obstacle(run, barriers)):
            return f"This script cannot use `Timed`, because {obstacle}. Replace it with `Every`."
    if job.has_owners:
        return unsupported("timed/place")
    return next((unsupported(f"timed/{r.fixed_rounds}") for r in ready if r.fixed_rounds), "")


def allows_timed(run: Run) -> bool:
    """Return whether `auto` considers timed rounds."""
    # Their estimates hold for plain gradient steps, and not for rollouts or LBFGS.
    if any(each.ready and each.ready.needs_closure for each in run.membership.members.values()):
        return False
    return not (timed_refusal(run) or _fixed_rounds_cause(run))


def can_scale_steps(run: Run) -> bool:
    """Return whether the agents' optimizers suit scaled timed rounds."""
    return all(each.ready.can_scale_steps for each in run.membership.members.values() if each.ready)


def will_tolerate_wrong_estimates(run: Run) -> bool:
    """Return whether a group would use rounds in which a wrong estimate stops nobody."""
    job = run.job
    planning = run.planning
    if planning.requested_strategy is not None:
        return run.rounds_for(planning.requested_strategy).tolerates_wrong_estimates
    if planning.plan is not None and len(planning.plan.shares) > 1:
        return run.rounds.tolerates_wrong_estimates
    # No group has a plan yet, so predict whether `auto` will choose timed rounds.
    if run.layout is None or job.exact or job.deterministic or job.script is not None:
        return False
    epoch_steps = run.progress.ledger.num_train / job.batch
    num_steps = planned_steps(job.until, epoch_steps, math.inf, job.has_patience)
    return num_steps >= MIN_RUN_STEPS and allows_timed(run) and can_scale_steps(run)


def kept_strategy(run: Run) -> Strategy | None:
    """Return the strategy of a script in timed rounds, which only `pass_barrier` can end.

    Fixed rounds need all loops at the same step, and all earlier samples trained.
    """
    if run.job.script is None:
        return None
    planning = run.planning
    ledger = run.progress.ledger
    is_new = run.progress.passed_barrier < 0  # This coordinator has not ended timed rounds.
    text = run.progress.issued_strategy if run.has_begun else ""
    saved = run.resume.meta if run.resume and is_new else {}
    if ledger.next_round <= saved.get("round", -1) + 1 and not _has_barriers(run, text):
        text = str(saved.get("strategy", ""))
    had_barriers = _has_barriers(run, text)
    if not run.rounds.scripts_meet_at_barriers:
        return parse(text) if had_barriers else None
    # The log that a restarted coordinator reads lacks the first timed round until that has ended.
    is_ahead = furthest_position(run) > (ledger.num_steps, False)
    if had_barriers or (is_new and is_ahead):
        return planning.strategy
    return None


def suits_script(run: Run, strategy: Strategy) -> bool:
    """Return whether the script's loop can train with the batch size of this strategy."""
    if not run.rounds_for(strategy).scripts_meet_at_barriers:
        return True
    barriers = script_barriers(run)
    if barriers is None or strategy.own_batch == run.job.batch:
        return True
    return not barriers.is_hand_written and strategy.own_batch < run.job.batch


def queue_batches(run: Run, shares: Mapping[str, int]) -> Mapping[str, int]:
    """Return the agents' batch sizes in timed rounds.

    A hand-written loop trains one batch in each of its steps. With smaller batches, an agent that
    makes up for a slow one would need more steps than the loop has.
    """
    barriers = script_barriers(run)
    return dict.fromkeys(shares, run.job.batch) if barriers and barriers.is_hand_written else shares


def with_loop_batch(run: Run, requested: Strategy) -> Strategy:
    """Return timed rounds with the batch size that `queue_batches` gives, so that it is priced."""
    barriers = script_barriers(run)
    if not (requested.is_timed and barriers and barriers.is_hand_written):
        return requested
    parts = requested.transforms
    return chain(*(replace(p, batch=run.job.batch) if isinstance(p, Timed) else p for p in parts))


def with_fixed_rounds_reason(run: Run, decision: Decision) -> Decision:
    """Add to a plan of `auto` why it has not considered timed rounds for a script."""
    is_free = not (run.planning.requested_strategy or run.job.exact)
    if is_free and len(decision.world.devices) > 1 and (cause := _fixed_rounds_cause(run)):
        reason = f"Timed rounds are not used, because {cause}."
        return replace(decision, reasons=(*decision.reasons, reason))
    return decision


def _has_barriers(run: Run, strategy_text: str) -> bool:
    if not strategy_text.startswith("chain"):  # No round has been issued or saved.
        return False
    return run.rounds_for(parse(strategy_text)).scripts_meet_at_barriers


def _script_obstacle(run: Run, barriers: ScriptBarriers) -> str:
    if obstacle := late_obstacle(run) or barriers.obstacle:
        return obstacle
    if (requested := run.planning.requested_strategy) and requested.own_batch > run.job.batch:
        return f"`batch` exceeds the {run.job.batch:,} samples of the script's own steps"
    if not is_between_steps(run) or first_free_step(run) != run.progress.ledger.num_issued_steps:
        return "an earlier failure has shifted the script's steps against the run's samples"
    return ""


def _fixed_rounds_cause(run: Run) -> str:
    """Return why `auto` keeps fixed rounds for a Trainer or Accelerate script, or ""."""
    barriers = script_barriers(run)
    if barriers is None or kept_strategy(run):
        return ""
    if obstacle := _script_obstacle(run, barriers):
        return obstacle
    if barriers.is_hand_written and run.job.loss_reduction not in ("mean", "sum"):
        return (
            "the loop would not see whole batches. To allow that, declare the reduction of its "
            "loss, as with --set loss_reduction=mean"
        )
    if not barriers.is_complete:
        return "the first epoch has yet to show when the script evaluates and saves"
    if known_script_steps(run) < MIN_RUN_STEPS:
        return f"the script is not known to take at least {MIN_RUN_STEPS} steps"
    members = run.membership.members.items()
    steps_s = {name: each.device.step_s(run.job.batch) for name, each in members if each.device}
    if (period := len(barriers.around(0))) < MIN_BARRIER_STEPS * len(steps_s):
        return f"the script evaluates, saves or ends an epoch every {period:,} steps"
    main_s = steps_s.get(required_agent(run), 0.0)
    if run.progress.main_role.home or main_s > MAX_MAIN_SLOWDOWN * min(steps_s.values(), default=0):
        return "the script's main process may have to move to another machine"
    return ""
