"""Records whether a run's saved model gives the same outputs as the model that it has trained."""

from __future__ import annotations

from pathlib import Path

from coterie.machine.files.atomic_file import replace_file

MARK_FILE = ".undeliverable"
EARLIER = "~"  # ends the name of a mark from before the run was resumed
NOT_REPRODUCED = (
    "The model that the job builds gives other outputs than the trained one. Usually, training has "
    "changed some state that is not in its `state_dict`. Register that state as a buffer in a new "
    "run, or name a function that restores it, with --model module:callable or model=..."
)


def record_verdict(run: Path, learner: str, differs: bool) -> None:
    """Store the result of a check. An agent that has been idle cannot overrule one that trained."""
    if differs:
        _mark_of(run, learner).touch()
    _mark_of(run, learner, EARLIER).unlink(missing_ok=True)


def renew_check(run: Path) -> None:
    """Let the next check lift the marks of a resumed run, whose model may have been corrected."""
    for mark in [*run.glob(f"{MARK_FILE}*")]:
        if not mark.name.endswith(EARLIER):
            replace_file(mark, mark.with_name(mark.name + EARLIER))


def is_marked(run: Path, learner: str) -> bool:
    """Return whether a model cannot be built again. `learner` names one of separate tasks."""
    return any(_mark_of(run, learner, suffix).exists() for suffix in ("", EARLIER))


def is_undeliverable(run: Path) -> bool:
    """Return whether a check has found a difference in any of a run's models."""
    return any(run.glob(f"{MARK_FILE}*"))


def _mark_of(run: Path, learner: str, suffix: str = "") -> Path:
    return run / f"{MARK_FILE}{learner and f'-{learner}'}{suffix}"
