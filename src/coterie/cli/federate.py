"""The `federate` command."""

from __future__ import annotations

import shlex
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from coterie.cli.containers import RestartOptions
from coterie.cli.dashboard import WithDashboard, events_to_dashboard
from coterie.cli.option_groups import expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    AsLines,
    JobFile,
    Overrides,
    RunsFolder,
    command_output,
    exit_with_summary,
    lazy_screen,
    screen_factory,
)
from coterie.cli.train import ResumeFromOption, ResumeOption, find_resume_path
from coterie.errors import JobError
from coterie.machine.addresses import LOOPBACK_HOSTS
from coterie.runs.event_text import Event

if TYPE_CHECKING:
    from coterie.config.job import Job


@dataclass(frozen=True)
class FederateFlags(RestartOptions):
    """The options of a federated run."""

    simulate: Annotated[
        bool,
        typer.Option(
            "--simulate",
            help="Simulate all guests in this process instead of waiting for real ones.",
        ),
    ] = False
    dashboard: WithDashboard = False
    changed_keys: Overrides = None
    resume: ResumeOption = False
    resume_from: ResumeFromOption = None


@expand_options(FederateFlags)
def federate(
    path: JobFile,
    options: FederateFlags,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
    as_lines: AsLines = False,
) -> None:
    """Start federated training with guests who keep their data.

    The command prints how guests join. Limit the run with `until.rounds` or `until.minutes`.

        coterie federate job.yaml --simulate
        coterie federate job.yaml --set listen=0.0.0.0:7000
    """
    with command_output(as_json) as write_output:
        job = options.with_keys(_load_job(path, options.changed_keys or []))
        resume = find_resume_path(job.name, runs, options.resume, options.resume_from)
        resume = options.resume_or_exit(job, runs, resume, write_output)
        from coterie.launch.federate import launch_federation

        with (
            lazy_screen(screen_factory(as_json, as_lines)) as screen,
            events_to_dashboard(options.dashboard, screen, write_output) as on_screen,
        ):

            def show(event: dict[str, Any]) -> None:
                if event["kind"] == "run" and not options.simulate:
                    write_output(None, _invitation(event, job))
                on_screen(event)

            result = launch_federation(job, options.simulate, runs, resume, show)
        if result.exit_code and (command := result.resume_command):
            command = command.replace("train", "federate", 1) + " --simulate" * options.simulate
            write_output(None, [f"to resume: {command}"])
        exit_with_summary(result.summary, result.exit_code, write_output)


def _load_job(path: Path, overrides: list[str]) -> Job:
    """Load the job, and run the checks that do not need torch."""
    from coterie.config.installed import check_installed
    from coterie.config.job import load_job
    from coterie.config.named_code import check_named_code

    job = load_job(path, overrides)
    if job.federation is None:
        raise JobError(
            f"{path} has no `federation` key. Add one, such as `federation: {{guests: 3}}`, or "
            "use coterie train."
        )
    check_named_code(job)
    check_installed(job)
    return job


def _invitation(event: Event, job: Job) -> list[str]:
    from coterie.config.user_code import read_sources
    from coterie.federation.terms import Terms
    from coterie.transport.control.key_files import guest_key_file

    assert job.federation is not None
    host, _, port = event["endpoint"].rpartition(":")
    address = f"{socket.gethostname() if host == '0.0.0.0' else host}:{port}"
    folder = job.given_keys or Path(event["folder"])
    files = read_sources(Terms.of(job).job_at(job.root))
    key = shlex.quote(str(folder / guest_key_file(job.federation.names[0])))
    who = (
        "Only guests on this machine (set `listen` to admit others)"
        if host in LOOPBACK_HOSTS
        else "Guests"
    )
    return [
        f"Give each guest its own secret key, {folder / guest_key_file('NAME')}"
        + (f", and {', '.join(files)}." if files else "."),
        f"{who} can join at any time, for example with:",
        f"  coterie join {address} --key {key} --data my_data.yaml",
    ]
