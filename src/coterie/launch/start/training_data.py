"""Records which version of its data a run trains on, so that runs can be compared."""

from __future__ import annotations

import hashlib
import json
from contextlib import suppress
from pathlib import Path

from coterie.config.data_names import is_on_hub
from coterie.config.hub_specs import DetectionSpec
from coterie.config.job import Job
from coterie.data.files.sources import DataSource
from coterie.errors import JobError
from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.checkpoints.best_weights import SCORING_FILE, TRAINING_DATA, read_scoring


def record_training_data(job: Job, run: Path) -> None:
    """Store a digest of the training files of a built-in task beside those of its scores."""
    if job.task is None or "train" not in job.task.data_paths:
        return
    scoring = read_scoring(run) | {TRAINING_DATA: _digest(job)}
    # A full disk does not stop a run.
    with suppress(OSError), atomic_write(run / SCORING_FILE) as partial:
        partial.write_text(json.dumps(scoring), "utf-8")


def _digest(job: Job) -> str:
    """Return the digest, or "" if the files are not on this machine, which may not need them."""
    assert job.task is not None
    names = job.task.data_paths["train"]
    if any(map(is_on_hub, names)):
        return ""
    with suppress(JobError, OSError):
        data = DataSource.of(names, job.root)
        if isinstance(job.task, DetectionSpec):
            data = DataSource.of(job.task.annotations, data.path)
        if not data.is_image_folder():
            return data.digest()
        from coterie.data.samples.image_sets import describe_files  # It imports torch.

        images = describe_files(data.path, job.task, is_test=False)
        return hashlib.sha256(json.dumps(images).encode()).hexdigest()
    return ""
