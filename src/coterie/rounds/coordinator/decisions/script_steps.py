"""Relates the ledger to the steps that a Trainer or Accelerate script counts."""

from __future__ import annotations

import math

from coterie.cluster.transport.control.script_barriers import ScriptBarriers
from coterie.leases import count_steps
from coterie.rounds.coordinator.state.run_state import Run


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


def reported_barriers(run: Run) -> dict[str, ScriptBarriers]:
    """Return what the scripts of the group have last reported."""
    members = run.membership.members
    ready = {name: members[name].ready for name in run.membership.group.members if name in members}
    return {name: each.barriers for name, each in ready.items() if each and each.barriers}


def furthest_position(run: Run) -> tuple[int, bool]:
    """Return the earliest position that no loop has passed under timed rounds."""
    return max((each.position for each in reported_barriers(run).values()), default=(0, False))


def late_obstacle(run: Run) -> str:
    """Return why a script cannot continue in timed rounds, or ""."""
    reported = reported_barriers(run).values()
    return next((each.obstacle for each in reported if each.needs_fixed_rounds), "")


def requests_fixed_rounds(run: Run) -> bool:
    """Return whether the job's settings or an earlier restart rule out timed rounds."""
    requested = run.planning.requested_strategy
    if requested is not None:
        return not requested.is_timed
    return run.job.exact or bool(run.progress.local_obstacle)


def may_leave_timed(run: Run) -> bool:
    """Return whether fixed rounds would follow a barrier now."""
    if late_obstacle(run):
        return True
    is_due = requests_fixed_rounds(run) and is_between_steps(run)
    return is_due and first_free_step(run) >= furthest_position(run)[0]


def busy_scripts(run: Run) -> list[str]:
    """Return the agents that will train more of their queued samples."""
    paused = {name for name, each in reported_barriers(run).items() if each.is_waiting}
    paused |= run.progress.ended_guests
    queues = run.progress.queues.by_agent.items()
    return [n for n, queue in queues if queue.num_waiting and not (queue.has_failed or n in paused)]


def is_any_waiting(run: Run) -> bool:
    """Return whether a script has asked for a barrier."""
    return any(each.is_waiting for each in reported_barriers(run).values())


def is_at_barrier(run: Run) -> bool:
    """Return whether the scripts must meet before any more samples are leased."""
    if run.job.script is None or (barriers := script_barriers(run)) is None:
        return False
    if is_any_waiting(run) or may_leave_timed(run):
        return not busy_scripts(run)
    step = first_free_step(run)
    is_reached = is_between_steps(run) and step == barriers.around(step).start
    return is_reached and step != run.progress.passed_barrier


def max_leased_steps(run: Run) -> float:
    """Return the step count up to which queues may be filled for now."""
    limit = run.job.until.get("steps", math.inf)
    if run.job.script is None or (barriers := script_barriers(run)) is None:
        return limit
    if is_any_waiting(run) or may_leave_timed(run) or is_at_barrier(run):
        return 0
    if requests_fixed_rounds(run):  # Only the gaps that the queues have left are filled.
        ledger = run.progress.ledger
        start, stop = ledger.next_free[-1]
        num_begun = start if stop == ledger.num_train else ledger.num_train
        last_step = ledger.next_epoch * barriers.epoch_steps + count_steps(num_begun, run.job.batch)
        limit = min(limit, max(last_step, furthest_position(run)[0]))
    return min(limit, barriers.around(first_free_step(run)).stop)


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
