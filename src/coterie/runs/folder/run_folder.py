"""Opens the folder of a new or resumed run, and finds the checkpoint to resume from."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from coterie.config.job import Job, dump_job, load_job, read_job_values
from coterie.config.run_names import BASE_FILES_FOLDER
from coterie.errors import CheckpointError, CoterieError, JobError
from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint import LoadedCheckpoint
from coterie.runs.folder.backup_folder import release_backup
from coterie.runs.folder.find_run import EVENTS_FILE, OWN_FILES, reserve_folder
from coterie.runs.folder.run_lock import check_unused, exclusive_use
from coterie.runs.folder.written_files import remove_records
from coterie.runs.log.event_log import FREQUENT_KINDS, WARNING_PREFIX, StoredEvents

Count = Annotated[int, Field(ge=0)]
Epoch = Annotated[str, Field(pattern=r"^[0-9]{1,18}$")]


class RunRefused(CoterieError):
    """The job was refused before any training took place."""


class ResumePoint(NamedTuple):
    """The checkpoint that a run resumes from, and why a newer one was skipped."""

    checkpoint_folder: Path
    skipped_warning: str


def find_resume_point(job: Job, resume: Path | None) -> ResumePoint | None:
    """Return the checkpoint to resume from. Raise CheckpointError if it is unusable."""
    if resume is None:
        return None
    check_unused(_folder_of_run(resume) or resume)
    if resumes_without_checkpoint(resume):
        return None
    saved, skipped_warning = checkpoint.load_resumable(resume, reads_files=False)
    check_run_meta(saved, is_separate=job.has_separate_tasks)
    if skipped_warning:
        print(f"{WARNING_PREFIX}{skipped_warning}", file=sys.stderr)
    if run_folder := _folder_of_run(resume):
        _warn_of_ignored_changes(job, run_folder / "job.yaml")
    return ResumePoint(saved.folder, skipped_warning)


def resumes_without_checkpoint(folder: Path) -> bool:
    """Return whether a run has no checkpoint, but real ranks that may have saved their own."""
    with suppress(CoterieError):
        if (folder / EVENTS_FILE).is_file() and not checkpoint.run_checkpoints(folder):
            return load_job(folder / "job.yaml").has_real_ranks and bool(first_step_s(folder))
    return False


def first_step_s(folder: Path) -> float | None:
    """Return the Unix time at which a run first reported a step."""
    if not (folder / EVENTS_FILE).is_file():
        return None
    events = StoredEvents(folder / EVENTS_FILE)
    return next((event["time_s"] for event in events if event["kind"] == "progress"), None)


def _warn_of_ignored_changes(job: Job, previous_job_file: Path) -> None:
    """Warn about new hyperparameters, because PyTorch's `load_state_dict` overwrites them."""
    try:
        previous = read_job_values(previous_job_file)
    except JobError:
        return
    for key, current in (("optimizer", job.optimizer), ("scheduler", job.scheduler)):
        before = previous.get(key)
        if current and isinstance(before, dict) and before.get("with", {}) != current.kwargs:
            print(
                f"{WARNING_PREFIX}`{key}` has changed, but a resumed run keeps the learning rate "
                "and other hyperparameters of its checkpoint. Start a new run to change them.",
                file=sys.stderr,
            )


def _check_same_preprocessing(job: Job, previous_job_file: Path) -> None:
    """Refuse a change under which the run's existing weights would give wrong predictions."""
    if job.task is None or not job.task.preprocessing_keys:
        return
    try:
        previous = type(job.task).model_validate(read_job_values(previous_job_file).get("task"))
    except (JobError, ValidationError):
        return
    keys = set(job.task.preprocessing_keys)
    before, after = (
        spec.model_dump(include=keys, exclude={"columns": {"__all__": {"other"}}})
        for spec in (previous, job.task)
    )
    changed = [key for key in {**after, **before} if after.get(key) != before.get(key)]
    # Without an encoding, the files are in Unicode, to which they may have been converted.
    if len({getattr(spec, "encoding", None) for spec in (previous, job.task)} - {None}) > 1:
        changed.append("encoding")
    if changed:
        raise JobError(
            f"`task.{changed[0]}` cannot change when a run resumes, because its weights depend on "
            f"it. Restore it from {previous_job_file}, or start a new run."
        )


@contextmanager
def open_run_folder(
    job: Job, runs: Path, resume: Path | None, reserved: Path | None = None
) -> Iterator[Path]:
    """Lock a new or resumed run folder, and write the job file into it.

    If the job is refused, a new folder is removed unless it contains weights, and a resumed folder
    gets its previous job file back.
    """
    resumed_folder = None if resume is None else _folder_of_run(resume)
    if resumed_folder is not None:
        _check_same_preprocessing(job, resumed_folder / "job.yaml")
    with ExitStack() as stack:
        try:
            run_folder = resumed_folder or reserved or reserve_folder(runs, job.name)
            stack.enter_context(exclusive_use(run_folder))
            release_backup(run_folder)
            job_file = run_folder / "job.yaml"
            previous_job = job_file.read_text("utf-8") if job_file.exists() else None
            write_job_file(run_folder, dump_job(job))
        except OSError as error:
            raise CoterieError(
                f"Cannot write the run to {runs / job.name}: {error}. Make the folder writable, "
                "or set --runs."
            ) from error
        try:
            yield run_folder
        except RunRefused as refusal:
            # Keep the folder if `coterie logs` or the error message needs a log in it.
            is_needed = job.is_queued_script or str(run_folder) in str(refusal)
            if resumed_folder is None and not is_needed:
                stack.callback(_remove_new_folder, run_folder)
            elif previous_job is not None:
                write_job_file(run_folder, previous_job)
            raise CoterieError(str(refusal)) from None


def _remove_new_folder(run_folder: Path) -> None:
    """Remove the files of a run that has no weights yet. Other files are kept."""
    entries = list(run_folder.iterdir())
    if any(entry.name == "checkpoints" or entry.suffix == ".safetensors" for entry in entries):
        return
    remove_records(run_folder)
    shutil.rmtree(run_folder / BASE_FILES_FOLDER, ignore_errors=True)
    for entry in entries:
        if OWN_FILES.fullmatch(entry.name) and entry.is_file() and not entry.is_symlink():
            entry.unlink()
    with suppress(OSError):  # the user has put something there
        run_folder.rmdir()


def _folder_of_run(resume: Path) -> Path | None:
    """Return the run folder of a path that names a run or one of its checkpoints.

    A checkpoint that was copied elsewhere gives None, so that the copy is never written to.
    """
    parent_folder = resume.absolute().parent
    if parent_folder.name == "checkpoints":
        return parent_folder.parent
    is_run = (resume / "checkpoints").exists() or resumes_without_checkpoint(resume)
    return resume if is_run else None


def write_job_file(run_folder: Path, text: str) -> None:
    """Replace the job file of a run. On a full disk, the previous one is kept."""
    with atomic_write(run_folder / "job.yaml") as partial:
        partial.write_text(text, "utf-8")


class _RunMeta(BaseModel):
    """The meta that a checkpoint needs for a resume. Later versions may add other keys."""

    model_config = ConfigDict(strict=True)
    round: Count


class GroupRunMeta(_RunMeta):
    """The meta of a run that trains one model."""

    num_steps: Count
    num_epochs: Count
    num_train: Count
    free: dict[Epoch, list[Annotated[list[Count], Field(min_length=2, max_length=2)]]]
    in_parts: list[Count] = Field(default_factory=list)
    anchor_epoch: Count | None = None
    loss_sum: float = 0.0  # of `num_summed` samples of the unfinished epoch
    num_summed: Count = 0
    evaluated_epoch: Count = 0


class SeparateRunMeta(_RunMeta):
    """The meta of a run that trains separate tasks."""

    steps: dict[str, Count]
    elapsed_s: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0


def check_run_meta(saved: LoadedCheckpoint, is_separate: bool) -> None:
    """Raise CheckpointError if a run cannot be resumed from this checkpoint."""
    expected = SeparateRunMeta if is_separate else GroupRunMeta
    try:
        expected.model_validate(saved.meta)
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(map(str, first["loc"]))
        tasks = "separate tasks" if is_separate else "a job"
        raise CheckpointError(
            f"{saved.folder} is not a checkpoint of {tasks}: its meta is invalid at {where} "
            f"({first['msg']}). Resume from a checkpoint that a run of this job has written."
        ) from None


def finished_summary(folder: Path, job: Job) -> Mapping[str, Any] | None:
    """Return the summary of a run that has reached this job's limits, or else None."""
    if not (folder / EVENTS_FILE).is_file():
        return None
    last = {event["kind"]: event for event in StoredEvents(folder / EVENTS_FILE, FREQUENT_KINDS)}
    start, end = last.get("run", {}), last.get("stopped", {})
    if not end.get("ok") or end["seq"] < start.get("seq", 0):
        return None
    # The job file is replaced before a resumed run logs its start.
    until = start.get("until") or load_job(folder / "job.yaml").until
    return last.get("summary", {}) if until == job.until else None


def is_resumable(folder: Path) -> bool:
    """Return whether a run can continue from what it or its script has saved."""
    return bool(checkpoint.run_checkpoints(folder)) or resumes_without_checkpoint(folder)


def prepare_folder(folder: Path) -> Path | None:
    """Return the folder if it can be resumed. Otherwise, move it aside and return None."""
    check_unused(folder)
    if is_resumable(folder):
        return folder
    if folder.exists():
        try:
            aside = reserve_folder(folder.parent, f"{folder.name}-unsaved")
            aside.rmdir()
            folder.rename(aside)
        except OSError as error:
            raise JobError(
                f"{folder} has no checkpoint and cannot be moved aside: {error.strerror}. Make "
                f"{folder.parent} writable, or set --runs."
            ) from None
    return None
