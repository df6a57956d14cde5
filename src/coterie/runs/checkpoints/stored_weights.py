"""Finds the best weights of a run, its latest weights, or those of a given step."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from coterie.errors import CheckpointError, JobError
from coterie.machine.console.shell_commands import shell_words
from coterie.runs.checkpoints.best_weights import best_file, read_score
from coterie.runs.checkpoints.checkpoint import run_checkpoints
from coterie.runs.checkpoints.manifest import read_meta, shard_files, verify_files
from coterie.runs.checkpoints.outperformed import outperformed_step
from coterie.runs.folder.run_lock import find_user

BEST = "best"
LATEST = "latest"
DELIVERED = "is_delivered"  # marks the checkpoint in which a guest keeps the final model
WEIGHTS_FILE = "model.safetensors"


@dataclass(frozen=True)
class StoredWeights:
    """A file of weights in a run folder, or a folder with a file for each shard."""

    path: Path
    version: str  # the step after which they were written
    note: str = ""  # set if these are not the weights that were asked for
    metrics: Mapping[str, float] = field(default_factory=dict)  # only for the best weights
    shards: tuple[Path, ...] = ()

    @property
    def paths(self) -> tuple[Path, ...]:
        """The safetensors files that together hold the weights."""
        return self.shards or (self.path,)


def normalize_step(step: str | int) -> str:
    """Return "best", "latest" or a step number as text. Raise JobError otherwise.

    >>> normalize_step("best"), normalize_step(40), normalize_step("step-40")
    ('best', '40', '40')
    """
    text = str(step).removeprefix("step-")
    if text in (BEST, LATEST) or (text.isascii() and text.isdigit()):
        return text
    raise JobError(f"The step must be best, latest or a step number, but it is {step!r:.60}.")


def newest_version(run: Path, step: str | int = BEST, learner: str = "", task: str = "") -> str:
    """Return the version that `find_weights` would return, or "" without weights.

    This does not verify any file, so it is cheap enough to poll.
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
    """Find the weights of a run, or of one learner of its separate tasks.

    A run without best weights gives its newest ones, with a note. Weights from a checkpoint are
    verified by their SHA-256, and a damaged latest checkpoint is skipped.

    Raises:
        CheckpointError: If there are no such weights.
    """
    wanted = normalize_step(step)
    best = run / best_file(task)
    if best.exists() and wanted in (BEST, outperformed_step(best)):
        score = read_score(best)
        return StoredWeights(best, _best_version(best), metrics=score.metrics if score else {})
    folders = run_checkpoints(run)
    if wanted not in (BEST, LATEST):
        known = [folder for folder in folders if folder.name == f"step-{wanted}"]
        if not known:
            steps = ", ".join(folder.name.removeprefix("step-") for folder in folders) or "none"
            raise CheckpointError(
                f"{run} has no checkpoint of step {wanted}. Its steps are: {steps}. Choose one of "
                "these, best or latest."
            )
        return _verified(known[0], learner)
    note = f"{run} has no best weights, so its newest are used." if wanted == BEST else ""
    damage: CheckpointError | None = None
    for folder in folders:
        try:
            found = _verified(folder, learner)
        except CheckpointError as error:
            damage, note = damage or error, f"{error} The weights of an earlier step are used."
        else:
            is_best = not damage and read_meta(folder)[1].get(DELIVERED)
            return found if is_best else replace(found, note=note)
    raise damage or CheckpointError(_describe_missing_weights(run))


def _describe_missing_weights(run: Path) -> str:
    """Say why a run has no weights, and what to do about it."""
    if find_user(run) is not None:
        return f"{run} has no weights yet. Wait for its first checkpoint, or name another run."
    return (
        f"{run} has no weights, because it stopped before it saved any. Train it again, or name "
        f"another run. To see why it stopped, use: {shell_words('coterie', 'logs', run)}"
    )


def model_files(run: Path, weights: StoredWeights) -> list[Path]:
    """Return the files that another folder needs to open these weights, apart from the log."""
    digests = [each / "meta.json" for each in weights.paths[0].parents if run in each.parents]
    return [*filter(Path.exists, [run / "job.yaml", *weights.paths, *digests])]


def _best_version(path: Path) -> str:
    """Return the step of best weights, or the evaluation's number for a script alone."""
    score = read_score(path)
    if score is None:
        return str(int(path.stat().st_mtime))
    return str(score.num_steps or int(score.num_epochs))


def _verified(folder: Path, learner: str) -> StoredWeights:
    name = f"{learner}/{WEIGHTS_FILE}" if learner else WEIGHTS_FILE
    step, _, manifest = read_meta(folder)
    if shards := shard_files(manifest):
        verify_files(folder, {shard: manifest[shard] for shard in shards})
        paths = tuple(folder / shard for shard in shards)
        return StoredWeights(paths[0].parent, str(step), shards=paths)
    if name not in manifest:
        raise CheckpointError(f"{folder} has no {name}. It contains {', '.join(manifest)}.")
    verify_files(folder, {name: manifest[name]})
    return StoredWeights(folder / name, str(step))
