"""Loads the job that a command's arguments name: a job file, data or a script."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.config.job import Job, load_job
from coterie.errors import JobError
from coterie.launch.display.joining import inviting_before_job
from coterie.launch.display.output import WriteOutput
from coterie.launch.jobs.data_job import DataSettings, write_data_job

if TYPE_CHECKING:
    from coterie.launch.start.starting_point import StartingPoint


@dataclass(frozen=True)
class StartSettings:
    """Says which earlier run a command resumes or starts from, if any."""

    resume: bool = False
    resume_from: Path | None = None
    continues: bool = False
    start_from: str | None = None

    def starting_point(self, runs: Path) -> StartingPoint | None:
        """Find the run that --from names."""
        if not self.start_from:
            return None
        from coterie.launch.start.starting_point import StartingPoint

        if self.resume or self.resume_from:
            raise JobError(
                "--from starts a new run, so it cannot resume one. Use one of the options."
            )
        return StartingPoint.find(self.start_from, runs)

    def with_start(self, job: Job, runs: Path) -> Job:
        """Return the job with its `start_from` set from --from."""
        start = self.starting_point(runs)
        return job.model_copy(update={"start_from": start.path}) if start else job


@dataclass(frozen=True)
class TrainSettings:
    """What `coterie train` needs to turn its arguments into a job."""

    data: DataSettings
    start: StartSettings
    overrides: Sequence[str]  # of all options, including --set
    # An invitation opens before the job for data is written, so it cannot read these from the job.
    invite: bool
    listen: str
    changed_keys: Sequence[str]  # the overrides of --set and --engine alone


def load_job_or_data(
    paths: Sequence[Path],
    settings: TrainSettings,
    write_output: WriteOutput,
    stack: ExitStack,
    runs: Path,
) -> tuple[Job, Path]:
    """Return the job and its file, which is written first if the paths name data."""
    from coterie.data.files.sources import DataSource

    start = settings.start.starting_point(runs)
    data = DataSource.of(paths)
    if not settings.data.is_data(data):
        job = load_job(paths[0], settings.overrides)
        return settings.start.with_start(job, runs), paths[0]
    if settings.start.resume or settings.start.resume_from or settings.start.continues:
        raise JobError(
            f"A run is resumed from its job file, not from {data}. Name the job file that the "
            "first command wrote, as in: coterie train NAME.yaml --resume"
        )
    if settings.invite:
        workload = "pretrained" if settings.data.has_pretrained_model else ""
        stack.enter_context(
            inviting_before_job(settings.listen, settings.changed_keys, write_output, workload)
        )
    from coterie.data.tables.kept_tables import keeping_tables

    stack.enter_context(keeping_tables())
    path = write_data_job(data, settings.data, settings.overrides, write_output, start)
    return load_job(path), path


def load_job_or_script(path: Path, args: Sequence[str], overrides: Sequence[str]) -> Job:
    """Load a job file, or build the job that runs a script."""
    if path.suffix == ".py":
        from coterie.launch.jobs.open_job import ONE_DAY_S
        from coterie.launch.start.choose_trainer import script_job

        return script_job(path, args, {}, (f"agents.join_timeout_s={ONE_DAY_S}", *overrides))
    if args:
        raise JobError(
            f"The job file {path} takes no arguments, but got {' '.join(args)}. Only scripts "
            "take arguments."
        )
    return load_job(path, overrides)


def load_federated_job(path: Path, overrides: Sequence[str], invite: bool, simulate: bool) -> Job:
    """Load the job, and run the checks that do not need torch."""
    from coterie.config.installed import check_installed
    from coterie.config.named_code import check_named_code
    from coterie.launch.jobs.open_job import inviting_job

    if invite and simulate:
        raise JobError("--simulate has no real guests to invite. Remove --invite or --simulate.")
    job = load_job(path, overrides)
    if job.federation is None:
        raise JobError(
            f"{path} has no `federation` key. Add one, such as `federation: {{guests: 3}}`, or "
            "use coterie train."
        )
    check_named_code(job)
    check_installed(job)
    if invite:
        return inviting_job(job, overrides)
    return job
