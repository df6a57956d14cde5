"""Keeps a diverged model from replacing good checkpoints, and from passing for a result.

A group returns once to its newest checkpoint, and continues with exact steps, because its local
steps or one of its machines may be the cause. Otherwise the model has until the end to recover.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from coterie.rounds.coordinator.group.regroup import fall_back_to_checkpoint
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.log import events

LIMIT_KEY = "loss limit after a divergence"
MIN_DIVERGED_STEPS = 200  # A loss often recovers from a shorter spike.
MIN_FINAL_REPORTS = 3  # without a held-out loss, since a few samples can cause one high report


def go_back_if_diverged(run: Run) -> None:
    """Return to the newest checkpoint if the loss of a group has stayed far too high."""
    watch = run.progress.loss_watch
    num_steps = run.progress.ledger.num_steps - watch.first_high_step
    if watch.num_high > len(run.membership.group.members) and num_steps >= MIN_DIVERGED_STEPS:
        _go_back_once(run)


def check_final_model(run: Run) -> None:
    """Go back, or fail after the last checkpoint, if the run ends with a diverged model."""
    watch = run.progress.loss_watch
    if not watch.is_high(watch.highest_loss) or run.is_interrupted or run.stop_reason:
        return
    test_loss = run.results.scores.metrics.get("test_loss") if run.results.scores else None
    if test_loss is None and watch.num_high < MIN_FINAL_REPORTS:
        return
    if test_loss is not None and not watch.is_high(test_loss):
        return
    _go_back_once(run)
    _store_limit(run)  # A resumed run would otherwise take the diverged loss as its first one.
    run.final_failure = (
        f"{_describe(run)}. Lower the learning rate or scale the inputs, and start a new run. "
        "With --from, it begins with the best weights of this one."
    )


def restore_divergence(run: Run, agreements: Iterable[Mapping[str, Any]]) -> None:
    """Stay with exact steps if an earlier coordinator has gone back to a checkpoint."""
    for event in agreements:
        if event["key"] == LIMIT_KEY:
            run.progress.loss_watch.limit = float(event["value"])
            run.progress.loss_watch.has_gone_back = run.planning.is_unstable = True


def _go_back_once(run: Run) -> None:
    watch = run.progress.loss_watch
    if len(run.membership.group.members) > 1 and not watch.has_gone_back:
        _store_limit(run)
        fall_back_to_checkpoint(run, _describe(run))


def _store_limit(run: Run) -> None:
    run.outbox.log(events.Agreed(key=LIMIT_KEY, value=str(run.progress.loss_watch.limit)))


def _describe(run: Run) -> str:
    watch = run.progress.loss_watch
    return (
        f"Training has diverged near step {watch.first_high_step:,}, with a loss of up to "
        f"{watch.highest_loss:.3g}"
    )
