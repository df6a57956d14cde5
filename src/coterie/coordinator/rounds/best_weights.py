"""Tells agents when to send their weights as the best, and collects those weights."""

from __future__ import annotations

from coterie.config.best_metric import WantedWeights, best_metric_of
from coterie.coordinator.rounds.frozen_weights import completed
from coterie.coordinator.state.checkpoints import ArrivingFiles, AwaitedBest
from coterie.coordinator.state.run_state import Run
from coterie.coordinator.state_cost import has_large_weights
from coterie.runs import events
from coterie.runs.best_weights import BEST_FILE
from coterie.transport.control import messages


def wanted_weights(run: Run) -> WantedWeights:
    """Describe the weights that an agent should send after it has evaluated them.

    A synchronous agent evaluates after the issued rounds, and an asynchronous one at once.
    """
    ledger, results = run.progress.ledger, run.results
    awaited, is_now = results.awaited_best, run.planning.is_asynchronous
    return WantedWeights(
        best=best_metric_of(run.job.best, run.job.task.scores if run.job.task else ()),
        known_value=results.best_value if awaited is None else awaited.value,
        num_steps=ledger.num_steps if is_now else ledger.num_issued_steps,
        num_epochs=round(ledger.num_epochs_learned if is_now else ledger.num_epochs_issued, 3),
    )


def can_best_wait(run: Run) -> bool:
    """Return whether an agent that trains alone may send best weights with its next copy.

    If that agent is lost, the run returns to the last copy and trains them again. Large weights
    cannot wait, because they would take memory meanwhile, and frozen ones would be sent twice.
    """
    is_copied = run.results.standby_copy is not None and bool(run.planning.left_out)
    return is_copied and not (has_large_weights(run) or run.planning.is_asynchronous)


def handle_scores(run: Run, name: str, scores: messages.Scores) -> None:
    """Log an agent's metrics, and await its weights if they are the best."""
    if not run.speaks_for_all(name):
        return
    results = run.results
    results.scores = scores
    if not run.planning.is_asynchronous:
        run.note_evaluation(scores.seconds)
    figures = scores.model_dump(include={"round", "metrics", "seconds"})
    figures["steps"] = run.progress.ledger.num_steps
    num_epochs = run.progress.ledger.num_whole_epochs_learned
    run.outbox.log(events.Scores(**figures, epochs=num_epochs, member=name))
    if scores.has_best_weights:
        best = best_metric_of(
            run.job.best, run.job.task.scores if run.job.task else [*scores.metrics]
        )
        results.awaited_best = AwaitedBest(name, scores.round, scores.metrics[best.metric])


def handle_best_chunk(run: Run, name: str, chunk: messages.StateChunk) -> None:
    """Add a chunk of the best weights, and have them written once they are complete."""
    if not run.speaks_for_all(name):
        return
    results = run.results
    assembler = results.incoming_best.setdefault(name, ArrivingFiles())
    assembler.add(chunk)
    if (data := assembler.files.pop(BEST_FILE, None)) is None:
        return
    if (whole := completed(results, data)) is not None:
        run.outbox.best_weights.append((BEST_FILE, whole))
    awaited = results.awaited_best
    if awaited is not None and (awaited.member, awaited.round) == (name, chunk.ticket):
        results.best_value = results.best_value if whole is None else awaited.value
        results.awaited_best = None
