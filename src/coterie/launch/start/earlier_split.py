"""Keeps the samples that a model has been trained on out of the score when its training goes on."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, redirect_stderr, suppress
from pathlib import Path

from coterie.config.job import Job, load_run_job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.table_spec import TableSpec
from coterie.config.task_section import PretrainedSpec, SplitSpec
from coterie.data.samples.split_record import (
    SPLIT_FILE,
    SplitRecord,
    contains,
    current_record,
    following,
    recording_in,
)
from coterie.errors import CoterieError, JobError
from coterie.launch.start.changed_scores import TEST_DATA, VALIDATION_DATA, changed_inputs
from coterie.runs.folder.run_folder import RunRefused

DATA_INPUTS = {TEST_DATA, VALIDATION_DATA}
SPLIT_INPUTS = {*DATA_INPUTS, "the setting `holdout`", "the setting `split_date_order`"}


def earlier_split(job: Job, origin: Path | None, is_resumed: bool) -> SplitRecord | None:
    """Return the split of the run that a job resumes or starts from, if the job needs it.

    Raises:
        JobError: If the job could score samples that this run has trained on.
    """
    if origin is None or not _has_split(job) or not (origin / "job.yaml").is_file():
        return None
    assert isinstance(job.task, SplitSpec)
    is_same = is_resumed and not SPLIT_INPUTS & {*changed_inputs(job, origin)}
    if is_same and not (origin / SPLIT_FILE).exists():
        return None  # Without a record, the same data gets the same split again.
    before = load_run_job(origin)
    if not is_resumed:  # A resume refuses any change of the columns.
        _check_same_inputs(job, before, origin)
    if (record := split_of_run(origin)) is None:
        has_same_files = bool(_train_files(before) & _train_files(job))
        if _holds_out(job) and has_same_files and not _has_split(before):
            raise JobError(
                f"{origin} has trained on the same file, and splits it in another way, so trained "
                "samples could be scored. Name new data to evaluate on with --validation."
            )
        if _holds_out(job) and (is_resumed or has_same_files):
            raise JobError(
                f"The data has changed since {origin} was trained, and that run has no record of "
                "its training samples, so they could be scored now. Restore the data, or name new "
                "data to evaluate on with --validation in a new run."
            )
        return None
    # Machines that share data get the samples from this one, unless their own split is the same.
    is_read_here = job.share_data or (job.engine.kind == "local" and not job.agents.remote)
    if is_read_here and job.task.splits_by_content:
        return record
    # The agents will not follow the record, so their own split has to agree with it.
    if (own := _split_of_job(job)) is None:
        return record
    if contains(record.trained, own.held).any():
        remedy = "Pass --share-data, because only this machine knows these samples."
        if not job.task.splits_by_content:
            remedy = "Restore the data, or start a new run from this one."
        raise JobError(f"The job would score samples that {origin} has trained on. {remedy}")
    return record.updated(own)


def split_of_run(run: Path) -> SplitRecord | None:
    """Return a run's record. Without one, repeat its split, unless its data has changed."""
    if (record := SplitRecord.read(run / SPLIT_FILE)) is not None:
        return record
    job = load_run_job(run)
    if not _has_split(job) or DATA_INPUTS & {*changed_inputs(job, run)}:
        return None
    return _split_of_job(job)


@contextmanager
def recording_split(job: Job, run: Path, earlier: SplitRecord | None) -> Iterator[None]:
    """Let the processes of a run continue an earlier record in its folder, or begin one.

    If the job is refused, the run gets back the record that it had.
    """
    path = run / SPLIT_FILE
    stored = SplitRecord.read(path) if _has_split(job) else None
    if earlier is not None:
        try:
            earlier.write(path)
        except OSError:
            if stored is None:  # A resumed run can do with the file that it has.
                raise
    try:
        with recording_in(path if _has_split(job) else None):
            yield
    except RunRefused:
        with suppress(OSError):
            if stored is not None:
                stored.write(path)
            elif _has_split(job):
                path.unlink(missing_ok=True)
        raise


def joining_split(job: Job, run: Path) -> AbstractContextManager[None]:
    """Let a process that the run has not started follow and extend the run's record."""
    return recording_in(run / SPLIT_FILE if _has_split(job) else None)


def _has_split(job: Job) -> bool:
    is_forecast = isinstance(job.task, TableSpec) and job.task.forecast is not None
    if job.federation is not None:  # Only an owner's own table or images go through the splitter.
        return isinstance(job.task, PretrainedSpec) and bool(getattr(job.task, "train", ""))
    return isinstance(job.task, SplitSpec) and not is_forecast


def _holds_out(job: Job) -> bool:
    assert job.task is not None
    return job.task.data_paths.keys() == {"train"} and getattr(job.task, "validation", None) != 0


def _train_files(job: Job) -> set[Path]:
    names = job.task.data_paths.get("train", ()) if job.task else ()
    return {Path(job.root, name).resolve() for name in names}


def _check_same_inputs(job: Job, before: Job, origin: Path) -> None:
    """Refuse a table whose rows the record would not recognise."""
    if not (isinstance(job.task, TableSpec) and isinstance(before.task, TableSpec)):
        return
    if _holds_out(job) and (changed := {*job.task.column_names} ^ {*before.task.column_names}):
        raise JobError(
            f"The job and {origin} differ in the input column {min(changed)}, so the rows that "
            "were trained on cannot be recognised. Use the same columns, or name new data to "
            "evaluate on with --validation."
        )


def _split_of_job(job: Job) -> SplitRecord | None:
    """Read a job's data and split it without a record. Return None if it cannot be read here."""
    from coterie.tasks.building.kinds import load_task_data
    from coterie.tasks.post_training import PostTrainingData

    assert job.task is not None
    # The run prints the warnings about its own data.
    with suppress(CoterieError), following(None), redirect_stderr(io.StringIO()):
        if isinstance(job.task, LanguageModelSpec) and job.task.objective:
            PostTrainingData.load(job.task, job.root)
        else:
            load_task_data(job)
        return current_record()
    return None
