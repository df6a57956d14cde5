"""Ends an epoch before the next one begins, where a learning rate follows its loss or scores."""

from __future__ import annotations

from functools import partial

from coterie.coordinator.rounds.evaluate_and_save import evaluate
from coterie.coordinator.rounds.schedule import drain_rounds, missing_reports
from coterie.coordinator.state.run_state import Run
from coterie.coordinator.waits import Steps, Wait


def end_epoch(run: Run) -> Steps:
    """Wait for the losses of the last epoch, and evaluate the model if its scores are awaited."""
    ledger, progress = run.progress.ledger, run.progress
    yield from drain_rounds(run)
    yield from _await_reports(run)
    if run.is_interrupted or not run.is_epoch_end_awaited:
        return  # a lost member has freed samples of this epoch
    scores = run.results.scores
    is_scored = scores is not None and scores.round >= ledger.committed
    if run.schedule_follows == "scores" and not is_scored:
        yield from evaluate(run)
    if not run.membership.is_aborted:
        progress.take_epoch_loss(ledger.next_epoch - 1)


def take_last_loss(run: Run) -> Steps:
    """The same at the end of the run, where everything is drained and evaluated."""
    if run.is_epoch_end_awaited and not run.is_interrupted:
        yield from _await_reports(run)
        run.progress.take_epoch_loss(run.progress.ledger.next_epoch - 1)


def _await_reports(run: Run) -> Steps:
    """Wait until every member that trained has reported its losses."""
    if run.planning.is_asynchronous:
        return  # each round is of one member, which has reported it
    missing = partial(missing_reports, run, run.progress.ledger.committed)
    yield Wait(
        lambda: run.is_interrupted or not missing(), "members to report an epoch's losses", missing
    )
