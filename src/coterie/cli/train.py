"""The `demo` and `train` commands, and the parts that all training commands share."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from dataclasses import dataclass, fields
from datetime import datetime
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
    EngineOverrides,
    Epochs,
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
from coterie.errors import CoterieError, JobError
from coterie.machine.addresses import LOOPBACK_HOSTS
from coterie.runs.event_text import Event, EventCallback
from coterie.tracebacks import split_traceback

if TYPE_CHECKING:
    from coterie.config.job import Job
    from coterie.monitor.screen import Screen

ResumeOption = Annotated[
    bool, typer.Option("--resume", help="Resume the newest run that has this job's name.")
]
ResumeFromOption = Annotated[
    Path | None,
    typer.Option(
        "--resume-from", metavar="PATH", help="Resume from this run folder or checkpoint."
    ),
]


JOB_KEYS = {"epochs": "until.epochs", "agents": "agents.local", "speeds": "agents.speeds"}


@dataclass(frozen=True)
class LearnOptions:
    """Shortcuts for common job keys. An option that is given overrides the job file.

    >>> LearnOptions(speeds="4,2,1", seed=7).overrides()
    ['agents.speeds=[4.0, 2.0, 1.0]', 'agents.local=3', 'seed=7']
    """

    epochs: Epochs = None
    agents: Annotated[
        int | None,
        typer.Option(
            min=0,
            help="The number of agents to start on this machine. Defaults to the job's number, "
            "or one per GPU.",
        ),
    ] = None
    speeds: Annotated[
        str | None,
        typer.Option(
            metavar="4,2,1",
            help="Slow down the local agents to these relative speeds, to imitate unequal "
            "machines. Without `--agents`, one agent is started for each speed.",
        ),
    ] = None
    strategy: Annotated[
        str | None,
        typer.Option(
            help="How agents synchronise: `auto`, a recipe such as `all-reduce` or "
            "`diloco(32)`, or a chain of transforms."
        ),
    ] = None
    name: Annotated[str | None, typer.Option(help="The name of the run.")] = None
    seed: Annotated[
        int | None,
        typer.Option(help="The random seed for the initial weights and the order of samples."),
    ] = None
    dashboard: WithDashboard = False

    def overrides(self) -> list[str]:
        """Return the given options as `key=value` overrides."""
        from coterie.config.yaml_io import write_inline

        values = {f.name: getattr(self, f.name) for f in fields(LearnOptions)}
        if self.speeds is not None:
            values["speeds"] = _parse_speeds(self.speeds)
            if self.agents is None:
                values["agents"] = len(values["speeds"])
        order = ("epochs", "speeds", "agents", "strategy", "name", "seed")
        return [
            f"{JOB_KEYS.get(name, name)}={write_inline(values[name])}"
            for name in order
            if values[name] is not None
        ]


def _parse_speeds(text: str) -> list[float]:
    try:
        return [float(part) for part in text.strip("[]").split(",")]
    except ValueError:
        raise JobError(
            f"--speeds needs numbers separated by commas, such as 4,2,1, but got {text!r}."
        ) from None


def demo(
    what: Annotated[
        str,
        typer.Argument(
            metavar="[knowledge]", help="Pass `knowledge` to run the knowledge transfer demo."
        ),
    ] = "",
    dashboard: WithDashboard = False,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
    as_lines: AsLines = False,
) -> None:
    """Watch three unequal agents train together and survive a crash.

    The demo trains a digit classifier for about a minute. One agent is killed and rejoins.
    `coterie demo knowledge` instead compares five agents with few labels each, training alone and
    sharing knowledge.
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
            raise JobError(
                f"There is no demo named {what!r}. Run `coterie demo` or `coterie demo knowledge`."
            )
        from coterie.launch.demo import job

        run_job(job(name), runs, None, screen_factory(as_json, as_lines), write_output, dashboard)


@dataclass(frozen=True)
class TrainOptions(RestartOptions, LearnOptions):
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
    """Train the model that a job file describes.

    Ctrl-C saves a checkpoint and prints the command that resumes the run. A second Ctrl-C exits
    without saving.

        coterie train job.yaml --epochs 20
        coterie train job.yaml --agents 3 --strategy 'local-sgd(8)'
        coterie train job.yaml --resume --epochs 30
    """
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


def find_resume_path(name: str, runs: Path, resume: bool, resume_from: Path | None) -> Path | None:
    """Return the run folder or checkpoint to resume from, or None for a new run."""
    if resume and resume_from is not None:
        raise JobError("--resume cannot be combined with --resume-from. Use one of them.")
    return newest_run(name, runs) if resume else resume_from


def run_job(
    job: Job,
    runs: Path,
    resume_path: Path | None,
    open_screen: Callable[[], Screen],
    write_output: WriteOutput,
    dashboard: bool = False,
) -> None:
    """Run a job, show its events, and exit with its exit code."""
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


def with_join_instructions(
    job: Job, show: EventCallback, write_output: WriteOutput
) -> EventCallback:
    """Wrap an event callback so that it also prints how remote agents can join."""

    def show_instructions(event: dict[str, Any]) -> None:
        if event["kind"] == "run":
            write_output(None, _join_instructions(event, job))
        show(event)

    return show_instructions if job.agents.remote else show


def _join_instructions(event: Event, job: Job) -> list[str]:
    from coterie.transport.control.admission import GUEST_KEY_FILE, RUN_KEY_FILE
    from coterie.transport.control.keys import JoinKey

    folder, minutes = Path(event["folder"]), job.agents.key_minutes
    key_file = folder / (RUN_KEY_FILE if minutes is None else GUEST_KEY_FILE)
    code_option = " --accept-code" if job.agents.ship else ""
    try:
        key_text = shlex.quote(JoinKey.read(key_file).text())
    except CoterieError:  # the run has ended already
        key_text = key_file.name
    if job.given_keys and minutes is None:  # Keep long-lived keys out of collected logs.
        key_text = shlex.quote(str(job.given_keys / RUN_KEY_FILE))
    is_loopback = event["endpoint"].rpartition(":")[0] in LOOPBACK_HOSTS
    who_can_join = (
        "Only agents on this machine (set `listen` to admit others)"
        if is_loopback
        else "Other machines"
    )
    time_limit = "" if minutes is None else f" It is valid for {minutes:g} min."
    return [
        f"{who_can_join} can join at any time with:",
        f"  coterie join {event['endpoint']} --key {key_text}{code_option}",
        f"Keep the key secret. Anyone who has it can join.{time_limit}",
    ]
