"""Lets scripts evaluate and save the global weights between two timed rounds."""

from __future__ import annotations

from coterie.coordinator.decisions.script_steps import first_free_step, is_at_barrier
from coterie.coordinator.rounds.schedule import drain_rounds
from coterie.coordinator.rounds.timed_rounds import commit_and_close
from coterie.coordinator.state.run_state import Run
from coterie.coordinator.user_scripts import send_away
from coterie.coordinator.waits import Steps, Wait
from coterie.transport.control.messages import OfferEpoch


def blocking_scripts(run: Run) -> list[str]:
    """Return the agents whose loops have ended, if the others only wait for their samples."""
    if not (ended := run.progress.ended_guests):
        return []
    waiting = {name for name, queue in run.progress.queues.by_agent.items() if queue.num_waiting}
    return sorted(waiting) if waiting <= ended else []


def dismiss_blocking_scripts(run: Run) -> Steps:
    """Commit the steps of agents whose loops have ended, and continue without those agents."""
    if names := blocking_scripts(run):
        yield from commit_and_close(run)
        for name in names:
            run.progress.ended_guests.discard(name)
            send_away(run, name)


def pass_barrier(run: Run) -> Steps:
    """Have all scripts run up to the step after a barrier, and wait until one requests a batch."""
    progress = run.progress
    yield from commit_and_close(run)
    if not progress.ledger.is_idle:
        yield from drain_rounds(run)
    if run.is_interrupted or run.reached_limit() or not is_at_barrier(run):
        return
    group = run.membership.group
    progress.awaited_scripts = set(group.members)
    run.send_to_group(
        OfferEpoch(
            group_version=group.version,
            data_epoch=progress.ledger.next_epoch,
            epoch_loss=progress.epoch_loss,
        )
    )
    began_s = run.now_s
    yield Wait(
        lambda: run.is_interrupted or not progress.awaited_scripts or bool(run.reached_limit()),
        "scripts to evaluate and save",
        lambda: progress.awaited_scripts,
    )
    if not run.membership.is_aborted:
        run.note_evaluation(run.now_s - began_s)
    if not (run.is_interrupted or run.reached_limit()):
        progress.passed_barrier = first_free_step(run)
