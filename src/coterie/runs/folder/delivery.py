"""Records whether a run's saved model gives the same outputs as the model that it has trained."""

from __future__ import annotations

from pathlib import Path

from coterie.config.job import Job

MARK_FILE = ".undeliverable"
NOT_REPRODUCED = (
    "The model that the job builds gives other outputs than the trained one, because some of its "
    "state is not in its `state_dict`. Register that state as a buffer in a new run, or name a "
    "function that restores it, with --model module:callable or model=..."
)


def is_checked(job: Job) -> bool:
    """Return whether the user's own code builds the one model of a job that has a test set."""
    if job.task is None or job.task.model_builder is None or job.has_separate_tasks:
        return False
    built_by = getattr(job.task, "trunk", None) or getattr(job.task, "model", None)
    module = getattr(built_by, "call", "coterie").partition(":")[0]
    return module.partition(".")[0] != "coterie" and not getattr(job.task, "forecast", None)


def mark_undeliverable(run: Path) -> None:
    """Mark a run whose model cannot be built again."""
    (run / MARK_FILE).touch()


def is_undeliverable(run: Path) -> bool:
    """Return whether the check at the end of a run has found a difference."""
    return (run / MARK_FILE).exists()
