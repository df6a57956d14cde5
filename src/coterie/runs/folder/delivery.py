"""Records whether a run's saved model gives the same outputs as the model that it has trained."""

from __future__ import annotations

from pathlib import Path

MARK_FILE = ".undeliverable"
NOT_REPRODUCED = (
    "The model that the job builds gives other outputs than the trained one. Usually, training has "
    "changed some state that is not in its `state_dict`. Register that state as a buffer in a new "
    "run, or name a function that restores it, with --model module:callable or model=..."
)


def mark_of(run: Path, learner: str = "") -> Path:
    """Return the file that exists if a model cannot be built again. Separate tasks have several."""
    return run / (f"{MARK_FILE}-{learner}" if learner else MARK_FILE)


def is_undeliverable(run: Path) -> bool:
    """Return whether the check at the end of a run has found a difference in any of its models."""
    return any(run.glob(f"{MARK_FILE}*"))
