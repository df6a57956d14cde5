"""Relates the ledger to the steps that a Trainer or Accelerate script counts."""

from __future__ import annotations

import math

from coterie.coordinator.state.run_state import Run
from coterie.leases import count_steps
from coterie.transport.control.script_barriers import ScriptBarriers


def script_barriers(run: Run) -> ScriptBarriers | None:
    """Return the main process's barriers, or None if its loop cannot follow timed rounds."""
    members = run.membership.members
    for name in (run.progress.main_agent, *run.membership.group.members, *members):
        if name in members and (ready := members[name].ready):
            return ready.barriers
    return None


def first_free_step(run: Run) -> int:
    """Return the step in which the script alone would train the first free sample."""
    ledger = run.progress.ledger
    epoch_steps = count_steps(ledger.num_train, run.job.batch)
    return ledger.next_epoch * epoch_steps + ledger.next_free[0][0] // run.job.batch


def is_between_steps(run: Run) -> bool:
    """Return whether the rounds so far hold exactly the samples of the script's first steps."""
    ledger = run.progress.ledger
    start, stop = ledger.next_free[0]
    return stop == ledger.num_train and start % run.job.batch == 0


def is_at_barrier(run: Run) -> bool:
    """Return whether the scripts must evaluate or save before any more samples are leased."""
    if run.job.script is None or (barriers := script_barriers(run)) is None:
        return False
    step = first_free_step(run)
    is_reached = is_between_steps(run) and step == barriers.around(step).start
    return is_reached and step != run.progress.passed_barrier


def max_leased_steps(run: Run) -> float:
    """Return the step count up to which queues may be filled for now."""
    limit = run.job.until.get("steps", math.inf)
    if run.job.script is None or (barriers := script_barriers(run)) is None:
        return limit
    steps = barriers.around(first_free_step(run))
    return min(limit, steps.start if is_at_barrier(run) else steps.stop)


def known_script_steps(run: Run) -> float:
    """Return a script's length. If it states none, the current epoch may be its last."""
    if (barriers := script_barriers(run)) is None:
        return 0.0
    until = run.job.until
    stated = min(
        barriers.last_step or math.inf,
        until.get("steps", math.inf),
        until.get("epochs", math.inf) * barriers.epoch_steps,
    )
    if math.isfinite(stated):
        return stated
    return (run.progress.ledger.next_epoch + 1) * barriers.epoch_steps
