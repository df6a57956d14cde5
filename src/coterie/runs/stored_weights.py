"""Finds the weights of a run that somebody wants to use: the best, the latest, or those of a step.

Nothing here imports torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from coterie.errors import CheckpointError, JobError
from coterie.runs.best_weights import best_file, read_score
from coterie.runs.checkpoint import run_checkpoints
from coterie.runs.manifest import read_meta, verify_files

BEST, LATEST = "best", "latest"
WEIGHTS_FILE = "model.safetensors"


@dataclass(frozen=True)
class StoredWeights:
    """A file of weights in a run folder."""

    path: Path
    version: str  # the step after which they were written
    note: str = ""  # where they are others than those asked for
    metrics: Mapping[str, float] = field(default_factory=dict)  # of the best weights


def normalize_step(step: str | int) -> str:
    """`best`, `latest` or the number of a step as text; JobError for anything else.

    >>> normalize_step("best"), normalize_step(40), normalize_step("step-40")
    ('best', '40', '40')
    """
    text = str(step).removeprefix("step-")
    if text in (BEST, LATEST) or (text.isascii() and text.isdigit()):
        return text
    raise JobError(f"expected best, latest or the number of a step, found {step!r:.60}")


def newest_version(run: Path, step: str | int = BEST, learner: str = "", task: str = "") -> str:
    """The version that `find_weights` would return now; cheap, so that it can be polled.

    Empty if there are no weights.
    """
    wanted = normalize_step(step)
    if wanted == BEST and (best := run / best_file(task)).exists():
        return _best_version(best)
    if wanted not in (BEST, LATEST):
        return wanted
    folders = run_checkpoints(run)
    return folders[0].name.rpartition("-")[2] if folders else ""


def find_weights(
    run: Path, step: str | int = BEST, learner: str = "", task: str = ""
) -> StoredWeights:
    """The weights of a run, or of a learner and its task where tasks have models of their own.

    A run without best weights gives the newest ones, with a note. Those of a checkpoint are
    compared with their SHA-256; a damaged latest one is skipped. CheckpointError if there are none.
    """
    wanted = normalize_step(step)
    best = run / best_file(task)
    if wanted == BEST and best.exists():
        score = read_score(best)
        return StoredWeights(best, _best_version(best), metrics=score.metrics if score else {})
    folders = run_checkpoints(run)
    if wanted not in (BEST, LATEST):
        known = [folder for folder in folders if folder.name == f"step-{wanted}"]
        if not known:
            steps = ", ".join(folder.name.removeprefix("step-") for folder in folders) or "none"
            raise CheckpointError(
                f"expected a checkpoint of step {wanted} in {run}, found {steps}; choose one of "
                "these, best or latest"
            )
        return _verified(known[0], learner)
    note = f"{run} has no best weights, so its newest are used" if wanted == BEST else ""
    damage: CheckpointError | None = None
    for folder in folders:
        try:
            found = _verified(folder, learner)
        except CheckpointError as error:
            damage, note = damage or error, f"{error}; the weights of an earlier step are used"
        else:
            return StoredWeights(found.path, found.version, note)
    raise damage or CheckpointError(
        f"expected the weights of a run in {run}, found none; wait for its first checkpoint, or "
        "name another run"
    )


def _best_version(path: Path) -> str:
    """The step of best weights; of a script that ran alone, the number of its scores."""
    score = read_score(path)
    if score is None:
        return str(int(path.stat().st_mtime))
    return str(score.num_steps or int(score.num_epochs))


def _verified(folder: Path, learner: str) -> StoredWeights:
    name = f"{learner}/{WEIGHTS_FILE}" if learner else WEIGHTS_FILE
    step, _, manifest = read_meta(folder)
    if name not in manifest:
        raise CheckpointError(f"expected {name} in {folder}, found {', '.join(manifest)}")
    verify_files(folder, {name: manifest[name]})
    return StoredWeights(folder / name, str(step))
