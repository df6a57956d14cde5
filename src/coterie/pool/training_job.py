"""Builds the job of a queued `train`, `finetune` or `run`, as the command itself would."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from coterie.config.job import Job, load_job
from coterie.launch.display.output import WriteOutput
from coterie.launch.finetuning import with_resumed_rate, write_job
from coterie.launch.jobs.command_job import StartSettings, TrainSettings, load_job_or_data
from coterie.launch.jobs.finetune_settings import FinetuneSettings
from coterie.launch.start.choose_trainer import script_job
from coterie.runs.folder.job_runs import JobRuns


@dataclass(frozen=True)
class TrainingJob:
    """A job, with what its submission needs to know about it."""

    job: Job
    resumed: Path | None = None  # the run that it continues
    num_train: int = 0  # the examples that `finetune` has counted


def from_train(
    paths: Sequence[Path], settings: TrainSettings, runs: Path, write_output: WriteOutput
) -> TrainingJob:
    """Load a job file, or write one if the paths name data."""
    with ExitStack() as stack:
        job, path = load_job_or_data(paths, settings, write_output, stack, runs)
    return _with_resumed_run(job, path, settings.start, runs)


def from_run(
    words: Sequence[str], overrides: Sequence[str], start: StartSettings, runs: Path
) -> TrainingJob:
    """Build the job of a script. `words` are the script and its arguments."""
    path = Path(words[0])
    job = script_job(path, words[1:], {}, overrides)
    return _with_resumed_run(start.with_start(job, runs), path, start, runs)


def from_finetune(
    model: str,
    data: Sequence[str | Path],
    settings: FinetuneSettings,
    start: StartSettings,
    runs: Path,
    write_output: WriteOutput,
) -> TrainingJob:
    """Check the model and the data, and write their job file."""
    path, prepared = write_job(model, data, settings, runs, write_output)
    own = JobRuns(load_job(path), path, runs, is_generated=True)
    resumed = own.resume_path(start.resume, start.resume_from)
    job = own.recorded(resumed, settings.is_named)
    return TrainingJob(with_resumed_rate(job, settings, resumed), resumed, prepared.num_train)


def _with_resumed_run(job: Job, path: Path, start: StartSettings, runs: Path) -> TrainingJob:
    own = JobRuns(job, path, runs)
    resumed = own.resume_path(start.resume, start.resume_from)
    return TrainingJob(own.recorded(resumed), resumed)
