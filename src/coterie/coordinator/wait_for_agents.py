"""Waits for agents at the start of a run or when too few are left, and lets agents leave.

Timeouts measure silence. An agent that is loading, building its task or sending heartbeats is only
slow.
"""

from __future__ import annotations

from coterie.coordinator.rounds.evaluate_and_save import request_checkpoint
from coterie.coordinator.rounds.regroup import fall_back_to_checkpoint, newcomers
from coterie.coordinator.rounds.schedule import drain_rounds
from coterie.coordinator.state.failure_detector import EVICT_AFTER_S
from coterie.coordinator.state.membership import GroupMembership
from coterie.coordinator.state.run_state import Run
from coterie.coordinator.waits import Steps, Wait
from coterie.errors import JobError, JoinError
from coterie.planner.listing import format_names
from coterie.runs import events
from coterie.transport.control.messages import SERVER

AUTO_RESUME_WAIT_S = 20.0  # an automatic resume stops waiting for agents after this much silence


def wait_for_agents(run: Run) -> Steps:
    """Wait until all agents have built the task, and the server is connected if one is needed."""
    membership, began_s = run.membership, run.now_s

    def has_enough() -> bool:
        if len(membership.members) < run.num_agents and not run.is_auto_resumed:
            return False
        num_ready = sum(member.ready is not None for member in membership.members.values())
        if not (run.is_auto_resumed and num_ready):
            return num_ready >= run.num_agents
        # After a loss, some agents may never return.
        silent_since_s = max(began_s, membership.last_sign_s(*_late_agents(membership)))
        return num_ready >= run.num_agents or run.now_s > silent_since_s + AUTO_RESUME_WAIT_S

    def has_ended() -> bool:
        return bool(run.stop_reason or run.progress.script_end_reason)

    yield Wait(
        lambda: has_ended() or (has_enough() and not membership.server.is_missing),
        f"{run.num_agents} agents to build the task",
        lambda: _late_agents(membership),
        timeout_s=run.job.agents.join_timeout_s,
    )
    if not has_ended() and (membership.server.is_missing or not has_enough()):
        raise JoinError(_missing_text(run))


def _late_agents(membership: GroupMembership) -> list[str]:
    """Return the agents that are still loading or building the task, and a missing server."""
    building = [name for name, member in membership.members.items() if member.ready is None]
    server = [SERVER] if membership.server.is_missing else []
    return [*membership.loading_names, *building, *server]


def _ready_agents(membership: GroupMembership) -> list[str]:
    return sorted(name for name, member in membership.members.items() if member.ready is not None)


def _missing_text(run: Run) -> str:
    """Explain which agents are missing when a run cannot start."""
    membership, timeout_s = run.membership, run.job.agents.join_timeout_s
    if membership.server.is_missing:
        return (
            f"The parameter server did not start within {timeout_s:g} s. Check the run's log, or "
            "raise `agents.join_timeout_s`."
        )
    ready, late = _ready_agents(membership), _late_agents(membership)
    late_text = f"{format_names(late)} did not build the task. " if late else ""
    return (
        f"Only {len(ready)} of {run.num_agents} agents were ready within {timeout_s:g} s "
        f"({', '.join(ready) or 'none'}). {late_text}Start the others, or raise "
        "`agents.join_timeout_s`."
    )


def wait_for_others(run: Run) -> Steps:
    """Save a checkpoint and wait for more agents, because the connected ones cannot train alone."""
    yield from drain_rounds(run)
    if run.membership.is_aborted:
        return
    if run.progress.ledger.next_round - 1 > run.results.last_saved_round:
        request_checkpoint(run)
    # A silent agent is restarted only after it has been evicted.
    evict_s = EVICT_AFTER_S if run.membership.suspects else 0.0
    timeout_s = run.job.agents.join_timeout_s + evict_s
    reason = run.planning.waiting_reason
    text = f"Waiting up to {timeout_s:g} s for other agents. {reason}"
    run.outbox.log(events.RunWarning(text=text))

    def can_continue() -> bool:
        has_changed = newcomers(run) or run.membership.leaving_names
        return run.is_interrupted or bool(run.reached_limit() or has_changed)

    def joining() -> list[str]:
        members = run.membership.members
        unmeasured = [name for name, member in members.items() if member.device is None]
        return [*run.membership.loading_names, *unmeasured]

    yield Wait(can_continue, "other agents", joining, timeout_s=timeout_s)
    if not can_continue():
        raise JobError(reason)


def save_for_leaving_agents(run: Run) -> Steps:
    """Finish the issued rounds and save, and then dismiss the agents that got SIGTERM.

    The others may be about to get the signal too, so a checkpoint is saved even if they could
    continue.
    A failure or a stop of the whole run takes precedence.
    """
    results = run.results

    def wait_until_saved() -> Wait:
        return Wait(
            lambda: run.is_interrupted or results.is_saved,
            "agents to send their state",
            lambda: results.missing_members,
        )

    yield from drain_rounds(run)
    yield wait_until_saved()
    if not run.is_interrupted and run.progress.ledger.next_round - 1 > results.last_saved_round:
        request_checkpoint(run)
        yield wait_until_saved()
    if run.is_interrupted:
        return
    for name in run.membership.leaving_names:
        run.dismiss(name)
    if not run.membership.members:
        fall_back_to_checkpoint(run, "All agents have left after SIGTERM")
