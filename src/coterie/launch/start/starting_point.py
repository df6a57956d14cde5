"""Finds the run from whose weights a new run starts, and checks that the job can use them."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from coterie.config.job import Job, load_run_job
from coterie.config.language_model import LanguageModelSpec
from coterie.errors import JobError
from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.changed_settings import job_of
from coterie.runs.checkpoints.manifest import read_meta
from coterie.runs.checkpoints.stored_weights import BEST, StoredWeights, find_weights
from coterie.runs.folder.find_run import find_run
from coterie.runs.folder.newest_run import take_newest_run
from coterie.runs.folder.parent import (
    COPY_PARENT_FILE,
    KEPT_START,
    START_FILES,
    UNSUPPORTED_START,
    Parent,
    read_parent,
)
from coterie.runs.folder.run_folder import changed_preprocessing

# The weights stay useful with other values of these keys.
FREE_KEYS = ("classes", "label", "split")


@dataclass(frozen=True)
class StartingPoint:
    """A run, and those of its weights from which a new run starts."""

    folder: Path
    step: str = BEST

    @classmethod
    def find(cls, name: str | Path, runs: Path) -> StartingPoint:
        """Find a run by its name or its folder, or one of its checkpoints by its folder."""
        path = Path(name).resolve()
        if path.parent.name == "checkpoints" and path.is_dir():
            return cls(find_run(str(path.parents[1]), runs), path.name)
        return cls((take_newest_run(str(name), runs) or find_run(str(name), runs)).resolve())

    @property
    def path(self) -> str:
        """The value of `start_from` that keeps meaning these weights when other runs are added."""
        path = self.folder if self.step == BEST else self.folder / "checkpoints" / self.step
        return path.as_posix()

    @property
    def job(self) -> Job | None:
        """The job of the run, unless a script has written it alone."""
        return load_run_job(self.folder) if (self.folder / "job.yaml").is_file() else None

    def weights(self) -> StoredWeights:
        """Find the files of the weights."""
        return find_weights(self.folder, self.step)


def find_starting_point(job: Job, runs: Path) -> StartingPoint | None:
    """Return what the `start_from` of a new run names. Raise JobError if it does not fit."""
    if job.start_from is None:
        return None
    in_root = Path(job.root, job.start_from)
    is_path = Path(job.start_from).name != job.start_from
    start = StartingPoint.find(in_root if is_path else job.start_from, runs)
    if isinstance(job.task, LanguageModelSpec):
        raise JobError(
            "The job of a language model has no `start_from`. To train that run further, use: "
            f"coterie finetune {start.folder} DATA"
        )
    if job.has_separate_tasks or job.script_mode == "real-ranks":
        raise JobError(UNSUPPORTED_START)
    before = start.job
    if before and before.federation and job.privacy and job.privacy.epsilon:
        raise JobError(
            f"The privacy guarantee of a new run would not cover the rounds of {start.folder}. "
            "Resume that run, or remove --from."
        )
    if before is None or before.task is None or job.task is None:
        return start
    if before.task.kind != job.task.kind and job.task.preprocessing_keys:
        raise JobError(
            f"{start.folder} has a task of the kind `{before.task.kind}`, and this job has "
            f"`{job.task.kind}`. Start from a run of the same kind."
        )
    for key in changed_preprocessing(job, start.folder / "job.yaml"):
        if not key.startswith(FREE_KEYS) and key != "encoding":
            raise JobError(
                f"`task.{key}` differs from that of {start.folder}, whose weights depend on it. "
                f"To get a job that fits, name the data: coterie train DATA --from {start.path}"
            )
    return start


def with_resumed_start(job: Job, checkpoint_folder: Path) -> Job:
    """Give a resumed job the `start_from` with which its run began."""
    before = job_of(read_meta(checkpoint_folder)[1])
    began_from = before.start_from if before else None
    if job.start_from is not None and began_from is None:
        raise JobError(
            "A resumed run continues from its own checkpoint, so it cannot start from "
            f"{job.start_from}. Remove `start_from`, or start a new run."
        )
    return job.model_copy(update={"start_from": began_from})


def read_first_weights(job: Job, run: Path) -> dict[str, bytes]:
    """Return the files of the weights that a script's agents load, by the names they expect.

    The run keeps a copy, because a resumed script repeats its set-up, and the parent may change.
    """
    if not (run / KEPT_START.format(0)).is_file():
        # The first file is written last, so that it shows that the copy is complete.
        for number, path in reversed([*enumerate(_first_weights_files(job, run))]):
            with atomic_write(run / KEPT_START.format(number), is_durable=True) as partial:
                shutil.copyfile(path, partial)
    paths = sorted(run.glob(KEPT_START.format("*")))
    return {f"{START_FILES}{number}": path.read_bytes() for number, path in enumerate(paths)}


def _first_weights_files(job: Job, run: Path) -> Sequence[Path]:
    assert job.start_from is not None
    parent = read_parent(run)
    is_continued = parent is not None and parent.has_optimizer_state
    if parent and is_continued and (kept := [*Path(parent.folder).glob(KEPT_START.format("*"))]):
        return kept
    start = StartingPoint.find(job.start_from, run.parent)
    if parent_of(job, start) != parent:
        raise JobError(
            f"The weights of {start.folder} have changed since this run began. Start a new run."
        )
    return start.weights().paths


def parent_of(job: Job, start: StartingPoint | None) -> Parent | None:
    """Return the parent of a new run. A language model starts from a copy, which names it."""
    if start is not None:
        weights = start.weights()
        return Parent.of_weights(start.folder, weights.version, weights.paths)
    if isinstance(job.task, LanguageModelSpec):
        return read_parent(Path(job.root, job.task.adapter or job.task.model), COPY_PARENT_FILE)
    return None
