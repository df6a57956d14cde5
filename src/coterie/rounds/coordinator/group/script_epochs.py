"""Lets scripts end an epoch whose samples are all trained, and start the next one."""

from __future__ import annotations

from coterie.cluster.transport.control import messages
from coterie.rounds.coordinator.group.regroup import newcomers
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.waits import Steps, Wait


def offer_next_epoch(run: Run) -> Steps:
    """Have the users' scripts end their epoch, and wait until one starts the next."""
    progress = run.progress
    group = run.membership.group
    if run.job.script is None or run.is_interrupted or run.reached_limit():
        return
    data_epoch = progress.ledger.next_epoch  # after a restart, this epoch may be in progress
    progress.awaited_scripts = set(group.members)
    run.send_to_group(
        messages.OfferEpoch(
            group_version=group.version, data_epoch=data_epoch, epoch_loss=progress.epoch_loss
        )
    )

    def can_continue() -> bool:
        has_started = progress.num_script_epochs > data_epoch
        return run.is_interrupted or has_started or bool(run.reached_limit() or newcomers(run))

    began_s = run.now_s
    yield Wait(can_continue, "scripts to start another epoch", lambda: progress.awaited_scripts)
    if not run.membership.is_aborted:
        run.note_evaluation(run.now_s - began_s)
