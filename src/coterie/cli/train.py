"""The commands demo, train and join."""

from __future__ import annotations

import getpass
import socket
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from coterie.cli.containers import RestartOptions, is_listening, wait_until
from coterie.cli.dashboard import WithDashboard, events_to_dashboard
from coterie.cli.guest import GuestOptions, join_as_guest
from coterie.cli.invite import with_join_instructions
from coterie.cli.learn_options import LearnOptions
from coterie.cli.option_groups import expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    AsLines,
    EngineOverrides,
    JobFile,
    RunsFolder,
    WriteOutput,
    command_output,
    exit_with_summary,
    lazy_screen,
    newest_run,
    parse_overrides,
    screen_factory,
)
from coterie.errors import JobError
from coterie.machine.listen_address import parse_join_address
from coterie.machine.torch_import import import_torch
from coterie.tracebacks import split_traceback

if TYPE_CHECKING:
    from coterie.config.job import Job
    from coterie.machine.parent_process import ProcessWatchdog
    from coterie.monitor.screen import Screen
    from coterie.transport.control.keys import JoinKey

AGENT_MODULE = "coterie.agents.process"
_NOT_FOR_GUESTS = (
    "expected neither --accept-code nor --name with --data, found one; leave it out: a guest runs "
    "its own code, and is named by its key"
)
ResumeOption = Annotated[bool, typer.Option("--resume", help="Resume the newest run of this name.")]
ResumeFromOption = Annotated[
    Path | None,
    typer.Option("--resume-from", metavar="PATH", help="Resume this run or checkpoint."),
]


def demo(
    what: Annotated[
        str, typer.Argument(metavar="[knowledge]", help="Show knowledge transfer instead.")
    ] = "",
    dashboard: WithDashboard = False,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
    as_lines: AsLines = False,
) -> None:
    """Train digits on three unequal agents, one of which is killed and returns.

    With `knowledge`: five agents with few labels each, with and without sharing knowledge.
    """
    with command_output(as_json) as write_output:
        name = f"demo-{datetime.now():%Y%m%d-%H%M%S}"
        if what == "knowledge":
            from coterie.launch.knowledge_demo import compare_arms

            with (
                lazy_screen(screen_factory(as_json, as_lines)) as on_screen,
                events_to_dashboard(dashboard, on_screen, write_output) as show,
            ):
                result = compare_arms(name, runs, show)
            write_output(result.as_dict(), [result.describe()])
            return
        if what:
            raise JobError(f"expected knowledge, or nothing, after demo, found {what!r}")
        from coterie.launch.demo import job

        run_job(job(name), runs, None, screen_factory(as_json, as_lines), write_output, dashboard)


@dataclass(frozen=True)
class TrainOptions(RestartOptions, LearnOptions):
    """The options of a job's run."""

    changed_keys: EngineOverrides = None
    resume: ResumeOption = False
    resume_from: ResumeFromOption = None


@expand_options(TrainOptions)
def train(
    path: JobFile,
    options: TrainOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
    as_lines: AsLines = False,
) -> None:
    """Train the task of a job file."""
    with command_output(as_json) as write_output:
        from coterie.config.job import load_job

        overrides = parse_overrides(options.changed_keys or ())
        job = options.with_keys(load_job(path, [*options.overrides(), *overrides]))
        resume_path = find_resume_path(job.name, runs, options.resume, options.resume_from)
        resume_path = options.resume_or_exit(job, runs, resume_path, write_output)
        run_job(
            job,
            runs,
            resume_path,
            screen_factory(as_json, as_lines),
            write_output,
            options.dashboard,
        )


@dataclass(frozen=True)
class LendOptions(GuestOptions):
    """What of this machine an agent may use."""

    accept_code: Annotated[
        bool,
        typer.Option(
            "--accept-code", help="Run the code that the run sends; it can do anything you can."
        ),
    ] = False


@expand_options(LendOptions)
def join(
    endpoint: Annotated[
        str, typer.Argument(metavar="HOST:PORT", help="The address that the run printed.")
    ],
    key: Annotated[
        str | None,
        typer.Option(metavar="KEY", help="The printed key, its file, or - to be asked."),
    ] = None,
    name: Annotated[
        str | None, typer.Option(help="The agent's name; by default the machine's.")
    ] = None,
    options: LendOptions = LendOptions(),
    beside: Annotated[str, typer.Option(metavar="PID@DUTY", hidden=True)] = "0@1",
) -> None:
    """Join a run on another machine: as an agent, or with --data as a guest."""
    with command_output(as_json=False):
        parse_join_address(endpoint)
        if options.data is not None or options.edge:
            if options.accept_code or name:
                raise JobError(_NOT_FOR_GUESTS)
            join_as_guest(endpoint, lambda own_key: _read_key(key or own_key), options)
            return
        pid, _, duty = beside.partition("@")
        watch, agent_name = _watch_parent(int(pid)), _choose_name(name)
        from coterie.machine.throttle import DutyCycle

        rest_s, join_key = DutyCycle(float(duty)).rest_s, _read_key(key)
        if not int(pid):
            _check_access(endpoint, join_key, agent_name, options.wait)
        import_torch(AGENT_MODULE)
        from coterie.agents import process as agent

        allowed_modules = ("*",) if int(pid) else tuple(options.allow or ())  # its own run's
        join_settings = agent.JoinSettings(
            *(endpoint, join_key, options.root, watch, options.accept_code, allowed_modules),
            serve=_serve,
            is_preemptible=True,
        )
        raise typer.Exit(agent.main(agent_name, join_settings, options.threads, rest_s))


def _serve(offer: Mapping[str, Any], root: Path, key: JoinKey, name: str, forwarder: str) -> str:
    """Answer requests for the server that this machine has joined."""
    from coterie.config.installed import require_package

    for package in ("orjson", "prometheus_client"):
        require_package(package, "a server's replica")
    from coterie.serving.replicas.joined import run_joined_replica

    return run_joined_replica(offer, root, key, name, forwarder)


def stand_by(
    job: Annotated[Path, typer.Argument(metavar="JOB.yaml")],
    endpoint: Annotated[str, typer.Argument(metavar="HOST:PORT")],
    key: Annotated[Path, typer.Option()],
    root: Annotated[Path, typer.Option()] = Path(),
    threads: Annotated[int, typer.Option()] = 0,
    beside: Annotated[int, typer.Option()] = 0,
) -> None:
    """Build the task and wait, as a spare, to replace an agent that dies."""
    with command_output(as_json=False):
        watch = _watch_parent(beside)
        import_torch(AGENT_MODULE)
        from coterie.agents import process as agent
        from coterie.machine.throttle import DutyCycle

        join_settings = agent.JoinSettings(endpoint, key, root, watch, is_preemptible=True)
        raise typer.Exit(
            agent.run_spare(job, join_settings, threads, lambda duty: DutyCycle(duty).rest_s)
        )


def _choose_name(name: str | None) -> str:
    """The name of an agent: by default its machine's. Raises JoinError if it cannot have it."""
    from coterie.transport.control.agent_name import check_agent_name, to_agent_name

    if name is None:
        return to_agent_name(socket.gethostname())
    check_agent_name(name)
    return name


def _read_key(text_or_path: str | None) -> Path | JoinKey:
    """The key of --key: its text, its file, or `-` to read it from the terminal."""
    from coterie.transport.control.keys import JoinKey

    if not text_or_path:
        raise JobError("expected a key, found none; add --key with the one that the run has given")
    if text_or_path == "-":
        return JoinKey.parse(getpass.getpass("join key: ") if sys.stdin.isatty() else input())
    return (
        JoinKey.parse(text_or_path) if text_or_path.startswith("coterie:") else Path(text_or_path)
    )


def _check_access(endpoint: str, key: Path | JoinKey, name: str, waits: bool) -> None:
    """Check the key before torch is loaded, which takes long."""
    from coterie.machine.local_address import address_towards
    from coterie.transport.control import channel
    from coterie.transport.control.keys import JoinKey

    join_key = key if isinstance(key, JoinKey) else JoinKey.read(key)
    if waits:
        wait_until(lambda: is_listening(endpoint), f"a run at {endpoint}")
    address_towards(endpoint)  # an unknown host is reported at once
    channel.check_join_key(endpoint, join_key, name, channel.CONNECT_TIMEOUT_S)


def _watch_parent(parent_pid: int) -> ProcessWatchdog:
    """Watch the process that started this one, also while torch is loaded."""
    from coterie.machine.parent_process import ProcessWatchdog

    watch = ProcessWatchdog(parent_pid)
    if parent_pid:
        watch.start()
    return watch


def find_resume_path(name: str, runs: Path, resume: bool, resume_from: Path | None) -> Path | None:
    """The run or checkpoint to resume, if any."""
    if resume and resume_from is not None:
        raise JobError("expected one of --resume and --resume-from, found both; leave out --resume")
    return newest_run(name, runs) if resume else resume_from


def run_job(
    job: Job,
    runs: Path,
    resume_path: Path | None,
    open_screen: Callable[[], Screen],
    write_output: WriteOutput,
    dashboard: bool = False,
) -> None:
    """Run a job, show its events, and end with its exit code."""
    from coterie.launch.choose_trainer import launch
    from coterie.machine.child_process import EXIT_INTERRUPTED

    with (
        lazy_screen(open_screen) as on_screen,
        events_to_dashboard(dashboard, on_screen, write_output) as show,
    ):
        result = launch(
            job, runs=runs, resume=resume_path, show=with_join_instructions(job, show, write_output)
        )
    has_raised = bool(split_traceback(str(result.summary.get("error", "")))[1])
    may_resume = result.exit_code == EXIT_INTERRUPTED or has_raised
    if may_resume and (command := result.resume_command):
        write_output(None, [f"to resume: {command}"])
    exit_with_summary(result.summary, result.exit_code, write_output)


COMMANDS: tuple[Callable[..., None], ...] = (demo, train, join)
