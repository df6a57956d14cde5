"""Lets scripts evaluate and save the global weights between two timed rounds."""

from __future__ import annotations

from collections.abc import Callable, Generator

from coterie.cluster.transport.control.messages import OfferEpoch
from coterie.rounds.coordinator.decisions.replanning import decide_plan
from coterie.rounds.coordinator.decisions.script_steps import (
    busy_scripts,
    first_free_step,
    furthest_position,
    is_any_waiting,
    is_at_barrier,
    may_leave_timed,
    reported_barriers,
)
from coterie.rounds.coordinator.group.commit_queues import commit_and_close
from coterie.rounds.coordinator.group.regroup import match_group_to_plan
from coterie.rounds.coordinator.group.schedule import drain_rounds, expected_round_s
from coterie.rounds.coordinator.group.script_shares import note_barriers
from coterie.rounds.coordinator.state.agents import STUCK_ROUNDS
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.user_scripts import send_away
from coterie.rounds.coordinator.waits import Steps, Wait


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
    """Give all scripts the global weights at the same step, and end timed rounds if that is due."""
    progress = run.progress
    yield from commit_and_close(run)
    if not progress.ledger.is_idle:
        yield from drain_rounds(run)

    def is_cut_short() -> bool:
        return run.is_interrupted or bool(run.reached_limit())

    if is_cut_short() or not is_at_barrier(run):
        return
    began_s = run.now_s
    step = yield from gather_scripts(run, unless=is_cut_short)
    if not run.membership.is_aborted:
        run.note_evaluation(run.now_s - began_s)
    if is_cut_short():
        return
    progress.passed_barrier = min(step, first_free_step(run))
    if may_leave_timed(run):
        progress.issued_strategy = ""
        decide_plan(run, "the script needs fixed rounds")
        yield from match_group_to_plan(run)


def gather_scripts(run: Run, unless: Callable[[], bool]) -> Generator[Wait, None, int]:
    """Have all loops advance to the same step, and return it once they request batches again."""
    progress = run.progress
    group = run.membership.group
    position = furthest_position(run)
    if not is_any_waiting(run):
        position = max(position, (progress.ledger.num_steps, False))
    for name, barriers in reported_barriers(run).items():
        met = {"position": position, "is_waiting": False}
        note_barriers(run, name, barriers.model_copy(update=met))
    progress.awaited_scripts = set(group.members)
    run.send_to_group(
        OfferEpoch(
            group_version=group.version,
            data_epoch=progress.ledger.next_epoch,
            epoch_loss=progress.epoch_loss,
            barrier=position,
        )
    )
    yield Wait(
        lambda: unless() or not progress.awaited_scripts,
        "scripts to evaluate and save",
        lambda: progress.awaited_scripts,
    )
    return position[0]


def finish_queued_steps(run: Run) -> Steps:
    """Empty the queues before the run ends, because some loops have counted those steps."""
    if run.job.script and not run.progress.script_end_reason and busy_scripts(run):
        yield Wait(
            lambda: run.membership.is_aborted or not busy_scripts(run),
            "agents to finish their rounds",
            lambda: busy_scripts(run),
            expected_s=STUCK_ROUNDS * expected_round_s(run),
            is_group_work=True,
        )
