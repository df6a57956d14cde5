"""What commands need where nobody types them: the commands keys and health, and restarts."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.output import AsJson, WriteOutput, command_output, exit_with_summary
from coterie.errors import EXIT_FAILED, JobError
from coterie.runs import liveness

if TYPE_CHECKING:
    from coterie.config.job import Job

RETRY_S = 1.0


def keys(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="Where they are written.")],
    job: Annotated[
        Path | None, typer.Option(metavar="JOB.yaml", help="If it has guests, each gets a key.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Make keys that outlive a run, for --keys. Those that exist are kept."""
    with command_output(as_json) as write_output:
        from coterie.config.job import load_job
        from coterie.runs.event_text import join_some
        from coterie.transport.control.key_files import write_key_files

        federation = load_job(job).federation if job else None
        written = write_key_files(folder, federation.names if federation else ())
        text = f"wrote {join_some(written, ', ')} to" if written else "all keys are in"
        write_output({"folder": str(folder), "written": written}, [f"{text} {folder}"])


def health(
    max_silence_s: Annotated[
        float, typer.Option(min=0.0, help="From which on the command is taken to hang.")
    ] = 120.0,
    as_json: AsJson = False,
) -> None:
    """End with 1 if the command of this container hangs."""
    with command_output(as_json) as write_output:
        silence_s = liveness.silence_s()
        is_ok = silence_s is None or silence_s <= max_silence_s
        found = "no loop runs" if silence_s is None else f"last sign of life {silence_s:.0f} s ago"
        text = f"{'healthy' if is_ok else 'unhealthy'}: {found}"
        write_output({"ok": is_ok, "silence_s": silence_s}, [text])
        raise typer.Exit(0 if is_ok else EXIT_FAILED)


@dataclass(frozen=True)
class RestartOptions:
    """The options of a coordinator that is started again and again by the same command."""

    keys: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Use the keys that coterie keys has made.")
    ] = None
    continues: Annotated[
        bool,
        typer.Option("--continue", help="Start the job's one run, resume it, or find it done."),
    ] = False

    def with_keys(self, job: Job) -> Job:
        """The job with the folder of --keys."""
        return (
            job.model_copy(update={"keys_folder": str(self.keys.absolute())}) if self.keys else job
        )

    def resume_or_exit(
        self, job: Job, runs: Path, given: Path | None, write_output: WriteOutput
    ) -> Path | None:
        """What is resumed; with --continue the command ends here if the run is done."""
        from coterie.runs.run_folder import finished_summary, prepare_folder

        if not self.continues:
            return given
        if given is not None:
            raise JobError("expected --continue without --resume or --resume-from; leave one out")
        folder = runs / job.name
        if (summary := finished_summary(folder, job)) is not None:
            write_output(None, [f"{folder} is done; raise until to go on, or take another name"])
            exit_with_summary(summary, 0, write_output)
        return prepare_folder(folder)


def wait_until(is_there: Callable[[], bool], what: str) -> None:
    """Wait without a limit, and say so once."""
    liveness.clear_mark()  # of the container before
    if not is_there():
        typer.echo(f"waiting for {what}", err=True)
        while not is_there():
            time.sleep(RETRY_S)


def is_listening(endpoint: str) -> bool:
    """Whether a name is known, and its port accepts connections."""
    from coterie.transport.control.dial import dial

    return dial({endpoint: endpoint})[endpoint]
