"""What the commands that write a deployment share: the job, its needs, and the folder."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.output import DEFAULT_RUNS_FOLDER, EVENTS_FILE, Overrides, RunsFolder, runs_in
from coterie.errors import CoterieError, JobError, quoted

if TYPE_CHECKING:
    from coterie.config.job import Job
    from coterie.deploy.needs import Needs

MIN_MEMORY_MIB = 256  # torch alone takes about as much
OutFolder = Annotated[Path, typer.Option("--out", metavar="DIR", help="The folder to write.")]
ScriptArguments = Annotated[
    list[str] | None, typer.Argument(metavar="[-- ARGS]", help="Arguments of a script.")
]


@dataclass(frozen=True)
class DeployOptions:
    """Options for any cluster."""

    overrides: Overrides = None
    memory: Annotated[
        str, typer.Option(metavar="4Gi", help="Of an agent or server; by default it is measured.")
    ] = ""
    cpus: Annotated[
        int | None, typer.Option(min=1, help="Of an agent or server; by default it is measured.")
    ] = None
    force: Annotated[bool, typer.Option("--force", help="Replace files that you have changed.")] = (
        False
    )
    runs: RunsFolder = DEFAULT_RUNS_FOLDER

    def load_job(self, path: Path, args: Sequence[str]) -> Job:
        """The job of a file or script."""
        from coterie.cli.up import load_job_or_script

        return load_job_or_script(path, args, self.overrides or ())

    def job_needs(self, job: Job, on_gpu: bool) -> Needs:
        """Those of an agent: by the job's newest run, or else by a few steps."""

        def measure() -> Needs:
            if found := _needs_of_newest_run(job, self.runs):
                return found
            from coterie.launch.measure_needs import measure_training

            return measure_training(job)

        return self.needs(measure, on_gpu)

    def needs(self, measure: Callable[[], Needs], on_gpu: bool) -> Needs:
        """What is given; without --memory, what is measured."""
        from coterie.deploy.needs import CUDA_BYTES, Needs
        from coterie.deploy.quantities import MIB, parse_quantity

        if self.memory:
            if (num_bytes := int(parse_quantity(self.memory))) < MIN_MEMORY_MIB * MIB:
                raise JobError(
                    f"expected --memory of at least {MIN_MEMORY_MIB}Mi, found {self.memory}; "
                    "write it as 512Mi or 4Gi"
                )
            return Needs(num_bytes, self.cpus or 1, 0, "as given")
        try:
            found = measure()
        except Exception as error:  # of the user's code, whose data may be on the cluster only
            raise JobError(f"{quoted(error)}; to do without measuring, give --memory") from error
        memory_bytes = found.memory_bytes + CUDA_BYTES * on_gpu
        return replace(found, memory_bytes=memory_bytes, cores=self.cpus or found.cores)


def _needs_of_newest_run(job: Job, runs: Path) -> Needs | None:
    """Only a run of the same task counts, which is newer than its code."""
    from coterie.config.job import load_job
    from coterie.config.user_code import read_sources
    from coterie.deploy.needs import needs_of_run
    from coterie.runs.event_log import StoredEvents

    same = {"task", "script", "optimizer", "batch", "root"}
    edited_s = max((Path(job.root, name).stat().st_mtime for name in read_sources(job)), default=0)
    for folder in (each for each in runs_in(runs) if each.name.startswith(job.name)):
        with suppress(CoterieError, OSError):  # a damaged run is of no concern here
            path = folder / "job.yaml"
            is_same = load_job(path).model_dump(include=same) == job.model_dump(include=same)
            if is_same and path.stat().st_mtime >= edited_s:
                return needs_of_run(StoredEvents(folder / EVENTS_FILE), folder.name)
    return None
