"""Opens the folder of a new or resumed run, and finds the checkpoint to resume from."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from coterie.config.data_paths import named_paths
from coterie.config.job import Job, dump_job, load_job, read_job_values
from coterie.config.run_names import BASE_FILES_FOLDER
from coterie.errors import CheckpointError, CoterieError, JobError
from coterie.machine.files.atomic_file import atomic_write
from coterie.machine.files.private_files import restrict
from coterie.migrations.events import lacks_first_settings
from coterie.runs.changed_settings import changed_settings
from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint import LoadedCheckpoint
from coterie.runs.folder.backup_folder import release_backup
from coterie.runs.folder.find_run import EVENTS_FILE, OWN_FILES, reserve_folder
from coterie.runs.folder.parent import Parent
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
    if run_folder := resumed_run(job, resume) if _folder_of_run(resume) else resume:
        check_unused(run_folder)
    if resumes_without_checkpoint(resume):
        return None
    saved, skipped_warning = checkpoint.load_resumable(resume, reads_files=False)
    check_run_meta(saved, is_separate=job.has_separate_tasks)
    if skipped_warning:
        print(f"{WARNING_PREFIX}{skipped_warning}", file=sys.stderr)
    _check_optimizer_changes(job, saved)
    return ResumePoint(saved.folder, skipped_warning)


def resumed_run(job: Job, resume: Path) -> Path | None:
    """Return the run that resuming from a path continues, or None if that starts a new run.

    Another name or an earlier checkpoint means a new run, which leaves the first one as it is.
    """
    folder = _folder_of_run(resume)
    if folder is None:
        return None
    name = job.name
    with suppress(JobError):
        name = read_job_values(folder / "job.yaml").get("name", name)
    is_renamed = job.name not in (name, folder.resolve().name)
    # A new run would lack the script's own checkpoints, or spend a privacy budget a second time.
    if job.privacy is not None or resumes_without_checkpoint(folder):
        if is_renamed:
            raise JobError(f"{folder} resumes only under its own name. Add --set name={name}.")
        return folder
    if is_renamed:
        return None
    if resume.absolute().parent.name != "checkpoints":
        return folder
    newest = checkpoint.newest_checkpoint(folder)
    return folder if newest is None or newest.name == resume.name else None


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


def _check_optimizer_changes(job: Job, saved: LoadedCheckpoint) -> None:
    """Refuse new hyperparameters that agents could not tell from those of a checkpoint."""
    changed = [
        key
        for key in changed_settings(saved.meta, job)
        if key.startswith(("optimizer.with", "scheduler")) and not key.endswith("total_iters")
    ]
    log = saved.folder.absolute().parents[1] / EVENTS_FILE
    if changed and log.is_file() and lacks_first_settings(StoredEvents(log), saved.step):
        raise JobError(
            f"`{changed[0]}` cannot change, because an earlier release wrote this checkpoint. "
            "Restore the setting, or start a new run from its weights with --from."
        )


def changed_preprocessing(job: Job, previous_job_file: Path) -> list[str]:
    """Return the changed keys of a task under which a run's weights would predict wrongly."""
    if job.task is None or not job.task.preprocessing_keys:
        return []
    try:
        previous = type(job.task).model_validate(read_job_values(previous_job_file).get("task"))
    except JobError, ValidationError:
        return []
    keys = set(job.task.preprocessing_keys)
    before, after = (
        spec.model_dump(include=keys, exclude={"columns": {"__all__": {"other"}}})
        for spec in (previous, job.task)
    )
    changed = [key for key in {**after, **before} if after.get(key) != before.get(key)]
    # Without an encoding, the files are in Unicode, to which they may have been converted.
    if len({getattr(spec, "encoding", None) for spec in (previous, job.task)} - {None}) > 1:
        changed.append("encoding")
    return changed


def _check_same_preprocessing(job: Job, previous_job_file: Path) -> None:
    if changed := changed_preprocessing(job, previous_job_file):
        raise JobError(
            f"`task.{changed[0]}` cannot change when a run resumes, because its weights depend on "
            f"it. Restore it from {previous_job_file}, or start a new run."
        )


@contextmanager
def open_run_folder(
    job: Job,
    runs: Path,
    resume: Path | None,
    reserved: Path | None = None,
    parent: Parent | None = None,
) -> Iterator[Path]:
    """Lock a new or resumed run folder, and write the job file into it.

    If the job is refused, a new folder is removed unless it contains weights, and a resumed folder
    gets its previous job file back.
    """
    resumed_folder = None
    if resume is not None:
        if origin := _folder_of_run(resume):
            _check_same_preprocessing(job, origin / "job.yaml")
        if (resumed_folder := resumed_run(job, resume)) is None:
            saved, _ = checkpoint.load_resumable(resume, reads_files=False)
            parent = Parent.of_checkpoint(saved.folder)
    with ExitStack() as stack:
        try:
            run_folder = resumed_folder or reserved or reserve_folder(runs, job.name)
            stack.enter_context(exclusive_use(run_folder))
            release_backup(run_folder)
            restrict(run_folder, [*named_paths(job), *([Path(parent.folder)] if parent else [])])
            job_file = run_folder / "job.yaml"
            previous_job = job_file.read_text("utf-8") if job_file.exists() else None
            write_job_file(run_folder, dump_job(job))
            if parent is not None:
                parent.write(run_folder)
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
