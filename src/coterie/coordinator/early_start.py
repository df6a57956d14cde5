"""Decides whether a run begins on its own agents, before the invited machines are ready."""

from __future__ import annotations

import math
from collections.abc import Generator

from coterie.coordinator.decisions.timed_support import allows_timed
from coterie.coordinator.state.run_state import Run
from coterie.coordinator.state_cost import trained_bytes
from coterie.coordinator.waits import Wait
from coterie.runs.log import events

MIN_ALONE_S = 120.0  # A shorter run could end before anyone has typed its code.
SLOW_LINK_BYTES_PER_S = 12.5e6
MAX_GRACE_S = 30.0


def start_early(run: Run) -> Generator[Wait, None, bool]:
    """Measure the run's own agents, and return whether they should begin without the others."""
    job = run.job
    members = run.membership.members
    own = run.own_agents or ()
    needs_others = job.deterministic or job.backup_on or job.baselines or job.agents.use_all
    is_free = job.script is None and job.strategy == "auto" and not needs_others
    if not (job.agents.start_early and own and is_free and job.until.keys() & {"epochs", "steps"}):
        return False

    def lacking(field: str) -> list[str]:
        return [name for name in own if getattr(members.get(name), field, None) is None]

    def wait_for(field: str, reason: str) -> Wait:
        return Wait(
            lambda: bool(run.stop_reason) or not lacking(field),
            reason,
            lambda: lacking(field),
            timeout_s=job.agents.patience_s,
        )

    yield wait_for("ready", "agents to build the task")
    run.begin_probing()
    yield wait_for("device", "agents to time their steps")
    able = [each for each in run.world.devices if each.name in own and each.max_batch >= job.batch]
    step_s = min((each.step_s(job.batch) for each in able), default=0.0)
    if "minutes" in job.until or _num_steps_left(run) * step_s < MIN_ALONE_S:
        return False

    def loading() -> list[str]:
        return [name for name, member in members.items() if member.device is None]

    # Without timed rounds, an agent that comes later stops all while it receives their state. If it
    # is only timing its steps, it would also have saved about half of the first step.
    handover_s = min(MAX_GRACE_S, trained_bytes(run) / SLOW_LINK_BYTES_PER_S)
    began_s = run.now_s
    would_pause = job.exact or not allows_timed(run)

    def is_over() -> bool:
        is_near = any(members[name].ready for name in loading())
        has_waited = run.now_s - began_s >= handover_s + is_near * step_s / 2
        return bool(run.stop_reason) or not (would_pause and loading()) or has_waited

    yield Wait(is_over, "agents to build the task", loading)
    if len(run.world.devices) < run.num_agents and not run.stop_reason:
        run.outbox.log(events.Note(text="Training begins now, and other machines can still join."))
    return not lacking("device")


def _num_steps_left(run: Run) -> float:
    until, done = run.job.until, run.done()
    epochs, steps = (until.get(key, math.inf) - done[key] for key in ("epochs", "steps"))
    return min(steps, epochs * run.progress.ledger.num_train / run.job.batch)
