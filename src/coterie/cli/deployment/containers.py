"""Support for unattended use: the `keys` and `health` commands, restarts and waiting."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.output import AsJson, WriteOutput, command_output, exit_with_summary
from coterie.errors import EXIT_FAILED, JobError
from coterie.runs.folder import liveness

if TYPE_CHECKING:
    from coterie.config.job import Job
    from coterie.runs.folder.job_runs import JobRuns


def keys(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="The folder to write the keys to.")],
    job: Annotated[
        Path | None,
        typer.Option(
            metavar="JOB.yaml",
            help="A federated job. Each of its guests gets its own `NAME.guest.key` instead of "
            "the shared `join.key`.",
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Create keys that stay valid across restarts.

    This writes `coordinator.key`, `join.key`, and a `token` for `--token-file`. Existing files are
    kept.

        coterie keys keys
        coterie up job.yaml --keys keys --listen 0.0.0.0:7000 --continue
    """
    with command_output(as_json) as write_output:
        from coterie.cluster.transport.control.key_files import write_key_files
        from coterie.config.job import load_job
        from coterie.runs.log.event_text import join_some

        federation = load_job(job).federation if job else None
        written = write_key_files(folder, federation.names if federation else ())
        text = f"Wrote {join_some(written, ', ')} to" if written else "All keys already exist in"
        write_output({"folder": str(folder), "written": written}, [f"{text} {folder}"])


def health(
    max_silence_s: Annotated[
        float,
        typer.Option(
            metavar="SECONDS",
            min=0.0,
            help="Report a failure after this many seconds without a sign of life.",
        ),
    ] = 120.0,
    as_json: AsJson = False,
) -> None:
    """Check that Coterie is responding inside a container.

    Exits with 1 if the command that shares this `COTERIE_HEALTH_FILE` has stopped responding.
    """
    with command_output(as_json) as write_output:
        silence_s = liveness.silence_s()
        is_ok = silence_s is None or silence_s <= max_silence_s
        found = (
            "no command is running"
            if silence_s is None
            else f"last sign of life {silence_s:.0f} s ago"
        )
        text = f"{'healthy' if is_ok else 'unhealthy'}: {found}"
        write_output({"ok": is_ok, "silence_s": silence_s}, [text])
        raise typer.Exit(0 if is_ok else EXIT_FAILED)


@dataclass(frozen=True)
class RestartOptions:
    """Options for a coordinator that a supervisor restarts with the same command."""

    keys: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Use the keys that `coterie keys` wrote to this folder, instead of new keys at "
            "each start.",
        ),
    ] = None
    continues: Annotated[
        bool,
        typer.Option(
            "--continue",
            help="Make the command safe to restart. It starts this job's run, resumes it "
            "if it exists, or exits with 0 if it has finished.",
        ),
    ] = False

    def with_keys(self, job: Job) -> Job:
        """Return the job with its key folder set from `--keys`."""
        return (
            job.model_copy(update={"keys_folder": str(self.keys.absolute())}) if self.keys else job
        )

    def resume_or_exit(
        self, own: JobRuns, given: Path | None, write_output: WriteOutput
    ) -> Path | None:
        """Return the path to resume from. With `--continue`, exit if the run has finished."""
        from coterie.runs.folder.run_folder import finished_summary, prepare_folder

        if not self.continues:
            return given
        if given is not None:
            raise JobError(
                "--continue cannot be combined with --resume or --resume-from. Use one of them."
            )
        if (folder := own.to_continue()) is None:
            return None
        if (summary := finished_summary(folder, own.job)) is not None:
            remedy = "For a new run, add --set name=NAME."
            if changes := ", ".join(own.changes_since(folder)):
                raise JobError(f"{folder} finished before you changed {changes}. {remedy}")
            if not own.job.script:
                remedy = "Raise a limit in `until` to train further, or choose another name."
            write_output(None, [f"{folder} has already finished, so nothing is trained. {remedy}"])
            exit_with_summary(summary, 0, write_output)
        return prepare_folder(folder)
