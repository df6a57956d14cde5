"""The commands that start training: `demo`, `train`, `run`, `up` and `federate`."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from dataclasses import dataclass, fields, replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from coterie.cli.deployment.containers import RestartOptions
from coterie.cli.inspection.dashboard import WithDashboard
from coterie.cli.machines.machine_options import Device, Invite, MachineOptions, use_device
from coterie.cli.option_groups import expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    AsLines,
    EngineOverrides,
    Epochs,
    JobFile,
    Memory,
    Overrides,
    RunsFolder,
    WriteOutput,
    command_output,
    exit_with_summary,
    parse_overrides,
    reject_option,
)
from coterie.cli.training.data_options import DataOptions
from coterie.cli.training.ray_options import RayOptions
from coterie.cli.training.script_arguments import TYPED_WORDS
from coterie.cli.training.script_arguments import RunCommand as RunCommand
from coterie.cli.training.script_arguments import UpCommand as UpCommand
from coterie.errors import JobError
from coterie.launch.display.joining import (
    inviting_before_run,
    mention_idle_machines,
    showing_how_to_join,
)
from coterie.launch.display.screens import showing_run
from coterie.launch.jobs.run_settings import RunSettings
from coterie.launch.start.command_clock import timing_command
from coterie.launch.start.early_imports import (
    fork_server,
    fork_server_for,
    fork_server_for_file,
    fork_server_for_options,
)
from coterie.machine.console.shell_commands import shell_words
from coterie.machine.console.terminal import outliving_terminal
from coterie.machine.host.pod import is_pod_command
from coterie.machine.network.addresses import LOOPBACK_HOSTS, host_of
from coterie.machine.processes.process_replacement import run_instead
from coterie.runs.log.event_text import EventCallback
from coterie.tracebacks import split_traceback

if TYPE_CHECKING:
    from coterie.config.job import Job
    from coterie.launch.jobs.command_job import StartSettings, TrainSettings

# Options after the script belong to the script.
RUN_SETTINGS = {"allow_interspersed_args": False, "ignore_unknown_options": True}
UP_SETTINGS = {"ignore_unknown_options": True}  # They belong to the script.

Steps = Annotated[
    int | None, typer.Option(metavar="N", min=1, help="Stop after N optimizer steps.")
]
StartFrom = Annotated[
    str | None,
    typer.Option(
        "--from",
        metavar="RUN",
        help="Start a new run from the best weights of this run, with other settings, more data or "
        "new classes.",
    ),
]


@dataclass(frozen=True)
class StartOptions(RestartOptions):
    """The options of every command that starts or resumes a run."""

    device: Device = ""
    dashboard: WithDashboard = False
    resume: Annotated[bool, typer.Option("--resume", help="Resume the newest run of this job.")] = (
        False
    )
    resume_from: Annotated[
        Path | None,
        typer.Option(
            "--resume-from",
            metavar="PATH",
            help="Resume this run folder or checkpoint. An earlier checkpoint or another name "
            "gets a new run.",
        ),
    ] = None
    start_from: StartFrom = None

    def start_settings(self) -> StartSettings:
        """Return the settings that choose an earlier run."""
        from coterie.launch.jobs.command_job import StartSettings

        return StartSettings(self.resume, self.resume_from, self.continues, self.start_from)

    def check_device(self, job: Job) -> None:
        """Raise JobError if `--device` would not reach the job's agents."""
        if self.device and job.engine.kind != "local":
            raise JobError("A run on Ray gets its devices from the cluster. Remove --device.")


@dataclass(frozen=True)
class LearnOptions(RayOptions, StartOptions, MachineOptions):
    """Shortcuts for common job keys. An option that is given overrides the job file.

    >>> LearnOptions(speeds="4,2,1", seed=7).overrides()
    ['agents.speeds=[4.0, 2.0, 1.0]', 'agents.local=3', 'seed=7']
    """

    epochs: Epochs = None
    agents: Annotated[
        int | None,
        typer.Option(
            metavar="N",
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
            metavar="STRATEGY",
            help="How agents synchronise: `auto`, a recipe such as `all-reduce` or "
            "`diloco(32)`, or a chain of transforms.",
        ),
    ] = None
    exact: Annotated[
        bool,
        typer.Option(
            "--exact",
            help="Allow only strategies that equal training on one machine, without local steps "
            "or compression.",
        ),
    ] = False
    name: Annotated[str | None, typer.Option(metavar="NAME", help="The name of the run.")] = None
    seed: Annotated[
        int | None,
        typer.Option(
            metavar="N", help="The random seed for the initial weights and the order of samples."
        ),
    ] = None
    memory: Memory = None

    def settings(self) -> RunSettings:
        """Return the settings that these options give."""
        values: dict[str, Any] = vars(self) | {"encrypt": not self.no_encrypt}
        if self.speeds is not None:
            values["speeds"] = _parse_speeds(self.speeds)
        return RunSettings(**{f.name: values.get(f.name, f.default) for f in fields(RunSettings)})

    def overrides(self) -> list[str]:
        """Return the given options as `key=value` overrides."""
        return [*self.settings().overrides(), *self.ray_overrides()]

    def check_dry_run(self) -> None:
        """Raise JobError for options that need a run."""
        if self.resume or self.resume_from or self.continues or self.dashboard:
            raise JobError(
                "--dry-run starts no run to resume or to show. Remove one of the options."
            )
        if self.invite or self.listen:
            raise JobError("--dry-run starts no run to invite to. Remove one of the options.")


@dataclass(frozen=True)
class ScriptOptions(LearnOptions):
    """The options of the commands that can run a script."""

    ranks: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            help="The world size of a script that runs as under `torchrun`. Faster agents run more "
            "of the ranks. Defaults to the number of agents at the start.",
        ),
    ] = None
    script_mode: Annotated[
        str | None,
        typer.Option(
            metavar="MODE",
            help="`real-ranks` runs a script as under `torchrun`. `shared-batches` runs it as if "
            "it were alone, and divides its batches. The default, `auto`, follows the script.",
        ),
    ] = None
    restore_from: Annotated[
        str | None,
        typer.Option(
            metavar="SOURCE",
            help="Whose checkpoint restarted real ranks continue from: that of the `script`, or "
            "that of `coterie`. The default, `auto`, follows a script that has clearly resumed.",
        ),
    ] = None

    def overrides(self) -> list[str]:
        own = {key: getattr(self, key) for key in ("ranks", "script_mode", "restore_from")}
        return [*super().overrides(), *(f"{key}={value}" for key, value in own.items() if value)]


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
            from coterie.launch.demos.knowledge_demo import compare_arms

            with showing_run(write_output, dashboard, as_json, as_lines) as show:
                result = compare_arms(name, runs, show)
            write_output(result.as_dict(), [result.describe()])
            return
        if what:
            raise JobError(
                f"There is no demo named {what!r}. Run `coterie demo` or `coterie demo knowledge`."
            )
        from coterie.launch.demos.demo import job

        screen = showing_run(write_output, dashboard, as_json, as_lines)
        run_job(job(name), runs, None, screen, write_output)


@dataclass(frozen=True)
class TrainOptions(LearnOptions, DataOptions):
    steps: Steps = None
    batch: Annotated[
        int | None,
        typer.Option(metavar="N", min=1, help="The samples in one step, over all agents."),
    ] = None
    lr: Annotated[
        float | None, typer.Option(metavar="RATE", help="The learning rate of the job's optimizer.")
    ] = None
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Write or check the job, but do not train.")
    ] = False
    changed_keys: EngineOverrides = None

    def train_settings(self) -> TrainSettings:
        """Return the settings with which the job is loaded or written."""
        from coterie.launch.jobs.command_job import TrainSettings

        own_keys = self.overrides()
        changed_keys = parse_overrides(self.changed_keys or ())
        return TrainSettings(
            data=self,
            start=self.start_settings(),
            overrides=[*own_keys, *changed_keys],
            invite=bool(self.invite),
            listen=self.listen,
            changed_keys=changed_keys,
        )


@outliving_terminal()
@expand_options(TrainOptions)
def train(
    paths: Annotated[
        list[Path],
        typer.Argument(
            metavar="JOB.yaml|DATA",
            help="A job file, or the data to write a job file for. Several tables are combined.",
        ),
    ],
    options: TrainOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
    as_lines: AsLines = False,
) -> None:
    """Train a model from a job file or from data.

    For a table in CSV, Excel, Parquet or JSON files or on the Hub, or a folder with a subfolder of
    images for each class, the command first writes a job file that you can edit. Ctrl-C saves a
    checkpoint and prints the command that resumes the run. A second Ctrl-C exits without saving.

        coterie train people.csv --label income
        coterie train photos/ --model microsoft/resnet-50
        coterie train job.yaml --epochs 20
        coterie train job.yaml --agents 3 --strategy 'local-sgd(8)'
        coterie train job.yaml --resume --epochs 30
        coterie train people.csv --from people --lr 0.0005
    """
    with command_output(as_json) as write_output, timing_command(), ExitStack() as stack:
        from coterie.launch.jobs.command_job import load_job_or_data

        settings = options.train_settings()
        overrides = settings.overrides
        use_device(options.device)
        if options.dry_run:
            options.check_dry_run()
        elif options.has_pretrained_model:
            early = fork_server_for_options("pretrained", options.agents, options.invite)
            stack.enter_context(early)
        else:
            stack.enter_context(fork_server_for_file(paths[0], overrides))
        job, path = load_job_or_data(paths, settings, write_output, stack, runs)
        if options.dry_run:
            from coterie.launch.start.dry_run import try_job

            lines, extent = try_job(job)
            write_output({"job": str(path)}, [*lines, f"{path} is valid. {extent}"])
            return
        job = options.with_keys(job)
        job = options.settings().with_invitation(job, options.changed_keys)
        job, resume_path = choose_run(job, path, runs, options, write_output)
        job = options.settings().with_earlier_invitation(job, resume_path, overrides)
        screen = showing_run(write_output, options.dashboard, as_json, as_lines)
        run_job(job, runs, resume_path, screen, write_output, invite=options.invite)


def choose_run(
    job: Job,
    file: Path,
    runs: Path,
    options: StartOptions,
    write_output: WriteOutput,
) -> tuple[Job, Path | None]:
    """Return the job to launch, and the path to resume from, which is None for a new run."""
    from coterie.runs.folder.job_runs import JobRuns

    options.check_device(job)
    own = JobRuns(options.start_settings().with_start(job, runs), file, runs)
    path = own.resume_path(options.resume, options.resume_from)
    path = options.resume_or_exit(own, path, write_output)
    return own.recorded(path), path


@outliving_terminal()
def run_job(
    job: Job,
    runs: Path,
    resume_path: Path | None,
    screen: AbstractContextManager[EventCallback],
    write_output: WriteOutput,
    finish: Callable[[Path], Mapping[str, Any]] | None = None,
    **more: Any,
) -> None:
    """Run a job, or resume it from `resume_path`, as `launch_and_exit` does."""
    options = {"runs": runs, "resume": resume_path}
    launch_and_exit(job, options, screen, write_output, finish, **more)


def launch_and_exit(
    job: Job,
    options: Mapping[str, Any],
    screen: AbstractContextManager[EventCallback],
    write_output: WriteOutput,
    finish: Callable[[Path], Mapping[str, Any]] | None,
    invite: bool | None = False,
    own_resume: Callable[[Path], str] | None = None,
) -> None:
    """Run a job, show its events, and exit with its exit code.

    This is the last call of a command, because it ends with `typer.Exit`. If the run was
    interrupted or the user's code has raised an exception, it first prints how to resume the run,
    where that is possible.

    After a successful run, `finish` receives its folder and returns more fields for the summary.
    By default, a fine-tuning shows the comparison that its log holds. `options` are for `launch`.
    `invite` is None if the user has not decided about other machines. `own_resume` returns a more
    familiar command that resumes a run folder, or "" if there is none.
    """
    from coterie.machine.processes.child_process import EXIT_INTERRUPTED

    with fork_server_for(job), ExitStack() as stack:
        if job.agents.invited:
            stack.enter_context(inviting_before_run(job, write_output))
        from coterie.launch.start.choose_trainer import launch

        gc.freeze()  # Collecting the imported modules would delay the exit.
        if invite is None:
            mention_idle_machines(job, "add --invite", write_output)
        invites = bool(job.agents.invited)
        with screen as shown, showing_how_to_join(job, invites, shown, write_output) as show:
            result = launch(job, show=show, **options)
    _, traceback_text = split_traceback(str(result.summary.get("error", "")))
    is_unfinished = result.exit_code == EXIT_INTERRUPTED or traceback_text
    if is_unfinished and (command := result.resume_command):
        own = own_resume(result.folder) if own_resume else ""
        write_output(None, [f"to resume: {own or command}"])
    if finish is None and getattr(job.task, "kind", None) == "language_model":
        from coterie.launch.finetuning import show_logged_comparison

        finish = partial(show_logged_comparison, job, write_output)
    more: Mapping[str, Any] = {}
    if finish and result.exit_code == 0:
        more = finish(result.folder)
    exit_with_summary({**result.summary, **more}, result.exit_code, write_output)


@dataclass(frozen=True)
class ScriptRunOptions(ScriptOptions):
    alone: Annotated[
        bool,
        typer.Option(
            "--alone", help="Run the script with plain Python, without agents or a run folder."
        ),
    ] = False
    changed_keys: EngineOverrides = None

    def reject_run_options(self) -> None:
        """Raise JobError for options that have no effect with `--alone`."""
        changed = [f.name for f in fields(self) if getattr(self, f.name) != f.default]
        allowed = ("alone", "agents") if self.agents == 1 else ("alone",)
        if set(changed).difference(allowed):
            flags = (f"--{name.replace('_', '-')}" for name in changed if name != "alone")
            others = ", ".join(flags).replace("changed-keys", "set")
            others = others.replace("continues", "continue").replace("start-from", "from")
            raise JobError(f"--alone starts no agents, so it cannot be combined with {others}.")


@expand_options(ScriptRunOptions)
def run(
    context: typer.Context,
    words: Annotated[
        list[str],
        typer.Argument(
            metavar="SCRIPT.py [ARGS]",
            help="A training script, followed by its own arguments.",
            callback=reject_option,
        ),
    ],
    options: ScriptRunOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
    as_lines: AsLines = False,
) -> None:
    """Run your own training script on several agents.

    Coterie's options go before the script, and the script's own options go after it. `--epochs`
    before the script can stop the script's loop early, but cannot extend it.

        coterie run --agents 4 train.py --epochs 10
        coterie run --invite --input config.json train.py config.json
    """
    with command_output(as_json) as write_output, ExitStack() as stack:
        use_device(options.device)
        if not options.alone and options.agents != 0:
            stack.enter_context(fork_server("script", Path(words[0])))
        from coterie.launch.start.choose_trainer import script_job

        overrides = [*options.overrides(), *parse_overrides(options.changed_keys or ())]
        job = script_job(Path(words[0]), words[1:], {}, overrides)
        if options.alone:
            options.reject_run_options()
            raise typer.Exit(run_instead([sys.executable, *words], os.environ))
        job = options.settings().with_invitation(options.with_keys(job), overrides)
        typed = context.meta[TYPED_WORDS]
        own_resume = partial(_script_resume_command, job, Path(words[0]), runs, options, typed)
        job, resume_path = choose_run(job, Path(words[0]), runs, options, write_output)
        job = options.settings().with_earlier_invitation(job, resume_path, overrides)
        if resume_path is None:
            from coterie.cli.training.named_files import with_named_files

            job = with_named_files(job, write_output)
        screen = showing_run(write_output, options.dashboard, as_json, as_lines)
        more: dict[str, Any] = {"invite": options.invite, "own_resume": own_resume}
        run_job(job, runs, resume_path, screen, write_output, **more)


def _script_resume_command(
    job: Job, script: Path, runs: Path, options: StartOptions, typed: list[str], folder: Path
) -> str:
    """Return the typed command with `--resume`, or "" unless that resumes the run in `folder`."""
    from coterie.config.hidden_secrets import HIDDEN
    from coterie.monitor.settings import flatten_job
    from coterie.runs.folder.job_runs import JobRuns

    has_secret = HIDDEN in str(flatten_job({"script": {"args": typed}}))  # Output is often logged.
    if has_secret or options.resume_from or options.start_from or options.continues:
        return ""
    with suppress(JobError):
        if JobRuns(job, script, runs).to_resume().resolve() == folder.resolve():
            return shell_words("coterie", "run", *([] if options.resume else ["--resume"]), *typed)
    return ""


@dataclass(frozen=True)
class OpenRunOptions(ScriptOptions):
    wait: Annotated[
        int,
        typer.Option(
            metavar="N",
            min=1,
            help="Start training once this many remote agents have joined, or `agents.remote` "
            "if that is larger.",
        ),
    ] = 1
    ship: Annotated[
        bool,
        typer.Option(
            "--ship", help="Send the job's code to agents that join with `--accept-code`."
        ),
    ] = False
    key_minutes: Annotated[
        float | None,
        typer.Option(
            metavar="N", help="Let the printed key expire for new agents after N minutes."
        ),
    ] = None
    engine: Annotated[
        str,
        typer.Option(
            metavar="local|ray", help="Start the agents on this machine or on a Ray cluster."
        ),
    ] = ""

    def overrides(self) -> list[str]:
        return [*super().overrides(), *parse_overrides([self.engine] if self.engine else [])]


@outliving_terminal()
@expand_options(OpenRunOptions)
def up(
    path: Annotated[
        Path,
        typer.Argument(
            metavar="JOB.yaml|SCRIPT.py", help="A job file or a script.", callback=reject_option
        ),
    ] = Path("job.yaml"),
    args: Annotated[
        list[str] | None, typer.Argument(metavar="[ARGS]", help="Arguments for the script.")
    ] = None,
    overrides: Overrides = None,
    options: OpenRunOptions = OpenRunOptions(),
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
    as_lines: AsLines = False,
) -> None:
    """Start a run that other machines can join.

    The command prints the `coterie join` line for the other machines, and waits up to a day for the
    first of them. More can join at any time. Put Coterie's options before a script.

        coterie up job.yaml
        coterie up train.py --epochs 10
    """
    with command_output(as_json) as write_output:
        from coterie.launch.jobs.command_job import load_job_or_script
        from coterie.launch.jobs.open_job import OpenSettings, is_overridden

        use_device(options.device)
        # A job with no local agents is invalid until its remote agents have been added.
        common = replace(options, agents=options.agents or None, listen="")
        all_overrides = [*common.overrides(), *(overrides or ())]
        job = load_job_or_script(path, args or (), all_overrides)
        if is_overridden("listen", all_overrides) and host_of(job.listen) in LOOPBACK_HOSTS:
            options = replace(options, listen=options.listen or job.listen)
        opening = OpenSettings(
            listen=options.listen,
            invite=bool(options.invite),
            has_local_agents=options.agents != 0,
            wait=options.wait,
            ship=options.ship,
            key_minutes=options.key_minutes,
        )
        job = opening.open(options.with_keys(job), str(path))
        settings = options.settings()
        if options.invite:
            job = settings.with_invitation(job, [*all_overrides, f"listen={job.listen}"])
        job, resume_path = choose_run(job, path, runs, options, write_output)
        job = settings.with_earlier_invitation(
            job, resume_path, [*all_overrides, *opening.agent_keys()]
        )
        screen = showing_run(write_output, options.dashboard, as_json, as_lines)
        if options.continues and is_pod_command():
            from coterie.launch.start.failed_starts import ending_failed_starts

            screen = ending_failed_starts(screen)
        run_job(job, runs, resume_path, screen, write_output, invite=options.invite)


@dataclass(frozen=True)
class FederateFlags(StartOptions):
    """The options of a federated run."""

    simulate: Annotated[
        bool,
        typer.Option(
            "--simulate",
            help="Simulate all guests in this process instead of waiting for real ones.",
        ),
    ] = False
    invite: Invite = False
    changed_keys: Overrides = None


@outliving_terminal()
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
        coterie federate job.yaml --invite
    """
    with command_output(as_json) as write_output:
        from coterie.launch.jobs.command_job import load_federated_job

        use_device(options.device)
        job = load_federated_job(path, options.changed_keys or [], options.invite, options.simulate)
        job = options.with_keys(job)
        job, resume = choose_run(job, path, runs, options, write_output)
        screen = showing_run(write_output, options.dashboard, as_json, as_lines)
        federate_and_exit(job, options, runs, resume, screen, write_output)


def federate_and_exit(
    job: Job,
    options: FederateFlags,
    runs: Path,
    resume: Path | None,
    screen: AbstractContextManager[EventCallback],
    write_output: WriteOutput,
) -> None:
    """Run a federation, show its events, and exit with its exit code."""
    from coterie.launch.federate import launch_federation

    with screen as on_screen:
        joining = showing_how_to_join(job, options.invite, on_screen, write_output)
        with nullcontext(on_screen) if options.simulate else joining as show:
            result = launch_federation(job, options.simulate, runs, resume, show)
    if result.exit_code and (command := result.resume_command):
        command = command.replace("train", "federate", 1)
        if options.simulate:
            command += " --simulate"
        if options.invite:
            command += " --invite"
        if options.invite and host_of(job.listen) in LOOPBACK_HOSTS:
            command += f" --set {shell_words(f'listen={job.listen}')}"
        write_output(None, [f"to resume: {command}"])
    exit_with_summary(result.summary, result.exit_code, write_output)
