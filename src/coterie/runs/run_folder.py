"""The folder of a run: made before the run starts, removed only if the job is refused."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from coterie.config.job import Job, dump_job, load_job
from coterie.config.task_specs import SeparateSpec
from coterie.errors import CheckpointError, CoterieError, JobError
from coterie.machine.atomic_file import atomic_write
from coterie.runs import checkpoint
from coterie.runs.checkpoint import LoadedCheckpoint
from coterie.runs.event_log import WARNING_PREFIX, StoredEvents
from coterie.runs.find_run import EVENTS_FILE
from coterie.runs.folders import OWN_FILES, reserve_folder
from coterie.runs.run_lock import check_unused, exclusive_use

Count = Annotated[int, Field(ge=0)]
Epoch = Annotated[str, Field(pattern=r"^[0-9]{1,18}$")]


class RunRefused(CoterieError):
    """The job was refused before anything was learned."""


class ResumePoint(NamedTuple):
    """The checkpoint that a run resumes from, and why a newer one was skipped."""

    checkpoint_folder: Path
    skipped_warning: str


def find_resume_point(job: Job, resume: Path | None) -> ResumePoint | None:
    """The checkpoint to resume a job from; CheckpointError if it is damaged or does not fit."""
    if resume is None:
        return None
    check_unused(_folder_of_run(resume) or resume)
    saved, skipped_warning = checkpoint.load_resumable(resume)
    check_run_meta(saved, is_separate=isinstance(job.task, SeparateSpec))
    resume_point = ResumePoint(saved.folder, skipped_warning)
    if resume_point.skipped_warning:
        print(f"{WARNING_PREFIX}{resume_point.skipped_warning}", file=sys.stderr)
    return resume_point


@contextmanager
def open_run_folder(job: Job, runs: Path, resume: Path | None) -> Iterator[Path]:
    """A run's folder with its job file: a new one, or the one of the run that is resumed.

    No other command can use it meanwhile. If the job is refused, a new folder is removed, unless
    something was learned there, and a resumed one gets its old job file back.
    """
    resumed_folder = None if resume is None else _folder_of_run(resume)
    with ExitStack() as stack:
        try:
            run_folder = resumed_folder or reserve_folder(runs, job.name)
            stack.enter_context(exclusive_use(run_folder))
            job_file = run_folder / "job.yaml"
            previous_job = job_file.read_text() if job_file.exists() else None
            write_job_file(run_folder, dump_job(job))
        except OSError as error:
            raise CoterieError(
                f"expected to write the run to {runs / job.name}, found: {error}"
            ) from error
        try:
            yield run_folder
        except RunRefused as refusal:
            # A reason may name a log in the folder, which has to be there then.
            if resumed_folder is None and str(run_folder) not in str(refusal):
                stack.callback(_remove_new_folder, run_folder)
            elif previous_job is not None:
                write_job_file(run_folder, previous_job)
            raise CoterieError(str(refusal)) from None


def _remove_new_folder(run_folder: Path) -> None:
    """Remove what a run wrote at its start; nothing if it has learned, and never others' files."""
    entries = list(run_folder.iterdir())
    if any(entry.name == "checkpoints" or entry.suffix == ".safetensors" for entry in entries):
        return
    for entry in entries:
        if OWN_FILES.fullmatch(entry.name) and entry.is_file() and not entry.is_symlink():
            entry.unlink()
    with suppress(OSError):  # the user has put something there
        run_folder.rmdir()


def _folder_of_run(resume: Path) -> Path | None:
    """The folder of a run, given that folder or one of its checkpoints.

    None for a checkpoint that was copied elsewhere: the copy is not written to.
    """
    parent_folder = resume.absolute().parent
    if parent_folder.name == "checkpoints":
        return parent_folder.parent
    return resume if (resume / "checkpoints").exists() else None


def write_job_file(run_folder: Path, text: str) -> None:
    """Replace the job file of a run. On a full disk, the previous one is kept."""
    with atomic_write(run_folder / "job.yaml") as partial:
        partial.write_text(text)


class _RunMeta(BaseModel):
    """Others keys are ignored: later versions may add some."""

    model_config = ConfigDict(strict=True)
    round: Count


class GroupRunMeta(_RunMeta):
    """Of a run that trains one model."""

    num_steps: Count
    num_epochs: Count
    num_train: Count
    free: dict[Epoch, list[Annotated[list[Count], Field(min_length=2, max_length=2)]]]
    in_parts: list[Count] = Field(default_factory=list)


class SeparateRunMeta(_RunMeta):
    """Of a run that trains separate tasks."""

    steps: dict[str, Count]
    elapsed_s: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0


def check_run_meta(saved: LoadedCheckpoint, is_separate: bool) -> None:
    """Raise CheckpointError if a run cannot be resumed from this checkpoint."""
    expected = SeparateRunMeta if is_separate else GroupRunMeta
    try:
        expected.model_validate(saved.meta)
    except ValidationError as error:
        first = error.errors()[0]
        where, tasks = (
            ".".join(map(str, first["loc"])),
            "separate tasks" if is_separate else "a job",
        )
        raise CheckpointError(
            f"expected a checkpoint of {tasks} in {saved.folder}, found in its meta at {where}: "
            f"{first['msg']}; resume from one that a run of this job has written"
        ) from None


def finished_summary(folder: Path, job: Job) -> Mapping[str, Any] | None:
    """The summary of a run that has reached this job's limits; None if there is more to do."""
    if not (folder / EVENTS_FILE).is_file():
        return None
    last = {event["kind"]: event for event in StoredEvents(folder / EVENTS_FILE)}
    start, end = last.get("run", {}), last.get("stopped", {})
    if not end.get("ok") or end["seq"] < start.get("seq", 0):
        return None
    # The job file is replaced before a resumed run logs its start.
    until = start.get("until") or load_job(folder / "job.yaml").until
    return last.get("summary", {}) if until == job.until else None


def prepare_folder(folder: Path) -> Path | None:
    """The folder if it can be resumed; else its name is made free for a new run."""
    check_unused(folder)
    if checkpoint.run_checkpoints(folder):
        return folder
    if folder.exists():
        try:
            aside = reserve_folder(folder.parent, f"{folder.name}-unsaved")
            aside.rmdir()
            folder.rename(aside)
        except OSError as error:
            raise JobError(
                f"expected to set aside {folder}, which has no checkpoint, found "
                f"{error.strerror}; let this user write {folder.parent}, or set --runs"
            ) from None
    return None
