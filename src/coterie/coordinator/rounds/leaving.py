"""Lets agents leave that have received SIGTERM, after a checkpoint if they train.

The coordinator cannot know whether the other agents are about to receive the signal too, so it
saves first even if they could go on alone.
"""

from __future__ import annotations

from coterie.coordinator.rounds.evaluate_and_save import request_checkpoint
from coterie.coordinator.rounds.regroup import fall_back_to_checkpoint
from coterie.coordinator.rounds.schedule import drain_rounds
from coterie.coordinator.state.run_state import Run
from coterie.coordinator.waits import Steps, Wait


def save_for_leaving_agents(run: Run) -> Steps:
    """Finish the issued rounds and save; an abort or a stop of the whole run takes precedence."""
    results = run.results

    def wait_until_saved() -> Wait:
        return Wait(
            lambda: run.is_interrupted or results.is_saved,
            "members to send their state",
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
