"""Decides whether a run begins on its own agents, before the invited machines are ready."""

from __future__ import annotations

import math
from collections.abc import Generator

from coterie.rounds.coordinator.decisions.guesses import begin_probing
from coterie.rounds.coordinator.decisions.timed_support import (
    allows_timed,
    will_tolerate_wrong_estimates,
)
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state_cost import trained_bytes
from coterie.rounds.coordinator.waits import Wait
from coterie.runs.log import events

MIN_ALONE_S = 120.0  # A shorter run could end before anyone has typed its code.
SLOW_LINK_BYTES_PER_S = 12.5e6
MAX_GRACE_S = 30.0


def start_early(run: Run) -> Generator[Wait, None, bool]:
    """Measure the run's own agents, and return whether they should begin without the others."""
    job = run.job
    members = run.membership.members
    own = run.own_agents or ()
    if not (job.agents.start_early and _may_begin_alone(run)):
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
    begin_probing(run)
    yield wait_for("device", "agents to time their steps")
    step_s = _own_step_s(run)
    if not is_long_alone(run):
        return False

    def loading() -> list[str]:
        return [name for name, member in members.items() if member.device is None]

    # Without timed rounds, an agent that comes later stops all while it receives their state. Under
    # any plan, one that is only timing its steps would have saved about half of the first step.
    would_pause = job.exact or not allows_timed(run)
    handover_s = would_pause * min(MAX_GRACE_S, trained_bytes(run) / SLOW_LINK_BYTES_PER_S)
    began_s = run.now_s

    def is_over() -> bool:
        is_near = any(members[name].ready for name in loading())
        has_waited = run.now_s - began_s >= handover_s + is_near * step_s / 2
        return bool(run.stop_reason) or not loading() or has_waited

    yield Wait(is_over, "agents to build the task", loading)
    if len(run.world.devices) < run.num_agents and not run.stop_reason:
        run.outbox.log(events.Note(text="Training begins now, and other machines can still join."))
    return not lacking("device")


def may_skip_stragglers(run: Run) -> bool:
    """Return whether agents that have joined, but still build the task, may catch up later."""
    members = run.membership.members
    if run.job.agents.start_early is False or not _may_begin_alone(run):
        return False
    are_own_ready = all(name in members and members[name].ready for name in run.own_agents or ())
    return are_own_ready and will_tolerate_wrong_estimates(run)


def is_long_alone(run: Run) -> bool:
    """Return whether the run's own agents would train for long enough that others can join."""
    return "minutes" not in run.job.until and _num_steps_left(run) * _own_step_s(run) >= MIN_ALONE_S


def _may_begin_alone(run: Run) -> bool:
    job = run.job
    needs_others = job.deterministic or job.backup_on or job.baselines or job.agents.use_all
    is_free = job.script is None and job.strategy == "auto" and not needs_others
    return bool(run.own_agents and is_free and job.until.keys() & {"epochs", "steps"})


def _own_step_s(run: Run) -> float:
    """Return the step time of the fastest own agent that can hold the batch, or else 0."""
    batch = run.job.batch
    own = (each.device for name, each in run.membership.members.items() if run.is_local(name))
    able = (device for device in own if device and device.max_batch >= batch)
    return min((device.step_s(batch) for device in able), default=0.0)


def _num_steps_left(run: Run) -> float:
    until, done = run.job.until, run.done()
    epochs, steps = (until.get(key, math.inf) - done[key] for key in ("epochs", "steps"))
    return min(steps, epochs * run.progress.ledger.num_train / run.job.batch)
