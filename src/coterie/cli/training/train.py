"""The commands that start training: `demo`, `train`, `run`, `up` and `federate`."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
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
from coterie.cli.training.named_files import with_named_files
from coterie.cli.training.ray_options import RayOptions
from coterie.cli.training.script_arguments import UpCommand as UpCommand
from coterie.errors import JobError
from coterie.launch.display.joining import (
    inviting_before_job,
    inviting_before_run,
    mention_idle_machines,
    showing_how_to_join,
)
from coterie.launch.display.screens import showing_run
from coterie.launch.jobs.data_job import write_data_job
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
    from coterie.launch.start.starting_point import StartingPoint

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
        overrides = [*options.overrides(), *parse_overrides(options.changed_keys or ())]
        use_device(options.device)
        if options.dry_run:
            options.check_dry_run()
        elif options.has_pretrained_model:
            early = fork_server_for_options("pretrained", options.agents, options.invite)
            stack.enter_context(early)
        else:
            stack.enter_context(fork_server_for_file(paths[0], overrides))
        job, path = load_job_or_data(paths, options, overrides, write_output, stack, runs)
        if options.dry_run:
            lines, extent = _try_job(job)
            write_output({"job": str(path)}, [*lines, f"{path} is valid. {extent}"])
            return
        job = options.with_keys(job)
        job = options.settings().with_invitation(job, options.changed_keys)
        job, resume_path = choose_run(job, path, runs, options, write_output)
        job = options.settings().with_earlier_invitation(job, resume_path, overrides)
        screen = showing_run(write_output, options.dashboard, as_json, as_lines)
        run_job(job, runs, resume_path, screen, write_output, invite=options.invite)


def _try_job(job: Job) -> tuple[list[str], str]:
    """Make the checks with which a run starts. Return their lines, and how far they went."""
    from coterie.config.language_model import LanguageModelSpec
    from coterie.config.task_specs import SeparateSpec
    from coterie.launch.start.choose_trainer import check_launch
    from coterie.tasks.learning_check import check_learning
    from coterie.training.job_setup import setup_from_job

    job, _, _ = check_launch(job, None)
    if job.script or isinstance(job.task, LanguageModelSpec | SeparateSpec):
        return [], "Its model and data have not been tried."
    lines = check_learning(setup_from_job(job, "cpu").task)
    return lines, "Its loss can be computed on the first samples."


def load_job_or_data(
    paths: Sequence[Path],
    options: TrainOptions,
    overrides: Sequence[str],
    write_output: WriteOutput,
    stack: ExitStack,
    runs: Path,
) -> tuple[Job, Path]:
    """Return the job and its file, which is written first if the paths name data."""
    from coterie.config.job import load_job
    from coterie.data.files.sources import DataSource

    start = options.starting_point(runs)
    data = DataSource.of(paths)
    if not options.is_data(data):
        return options.with_start(load_job(paths[0], overrides), runs), paths[0]
    if options.resume or options.resume_from or options.continues:
        raise JobError(
            f"A run is resumed from its job file, not from {data}. Name the job file that the "
            "first command wrote, as in: coterie train NAME.yaml --resume"
        )
    if options.invite:
        workload = "pretrained" if options.has_pretrained_model else ""
        changed_keys = parse_overrides(options.changed_keys or ())
        stack.enter_context(
            inviting_before_job(options.listen, changed_keys, write_output, workload)
        )
    from coterie.data.tables.kept_tables import keeping_tables

    stack.enter_context(keeping_tables())
    path = write_data_job(data, options, overrides, write_output, start)
    return load_job(path), path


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
    own = JobRuns(options.with_start(job, runs), file, runs)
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
    invite: bool | None = False,
) -> None:
    """Run a job, or resume it from `resume_path`, as `launch_and_exit` does."""
    options = {"runs": runs, "resume": resume_path}
    launch_and_exit(job, options, screen, write_output, finish, invite)


def launch_and_exit(
    job: Job,
    options: Mapping[str, Any],
    screen: AbstractContextManager[EventCallback],
    write_output: WriteOutput,
    finish: Callable[[Path], Mapping[str, Any]] | None,
    invite: bool | None,
) -> None:
    """Run a job, show its events, and exit with its exit code.

    This is the last call of a command, because it ends with `typer.Exit`. If the run was
    interrupted or the user's code has raised an exception, it first prints how to resume the run,
    where that is possible.

    After a successful run, `finish` receives its folder and returns more fields for the summary.
    By default, a fine-tuning shows the comparison that its log holds. `options` are for `launch`.
    `invite` is None if the user has not decided about other machines.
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
    if result.exit_code == EXIT_INTERRUPTED or traceback_text:
        command = result.resume_command
        if command:
            write_output(None, [f"to resume: {command}"])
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
        job, resume_path = choose_run(job, Path(words[0]), runs, options, write_output)
        job = options.settings().with_earlier_invitation(job, resume_path, overrides)
        if resume_path is None:
            job = with_named_files(job, write_output)
        screen = showing_run(write_output, options.dashboard, as_json, as_lines)
        run_job(job, runs, resume_path, screen, write_output, invite=options.invite)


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

    def agent_keys(self) -> list[str]:
        """Return the keys that these options set, which a resumed run does not inherit."""
        is_set = {"remote": self.wait > 1, "ship": self.ship, "key_minutes": self.key_minutes}
        return [f"agents.{key}" for key, value in is_set.items() if value]

    def agent_settings(self, agents: Mapping[str, Any]) -> dict[str, Any]:
        """Return the job's `agents` section with these options applied."""
        remote = max(agents["remote"], self.wait)
        ship = agents["ship"] or self.ship
        if self.key_minutes is not None:
            agents = {**agents, "key_minutes": self.key_minutes}
        if self.agents == 0:
            agents = {**agents, "local": 0, "speeds": None, "spares": 0}
        return {**agents, "remote": remote, "ship": ship}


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
        from coterie.launch.jobs.open_job import is_overridden

        use_device(options.device)
        # A job with no local agents is invalid until its remote agents have been added.
        common = replace(options, agents=options.agents or None, listen="")
        all_overrides = [*common.overrides(), *(overrides or ())]
        job = load_job_or_script(path, args or (), all_overrides)
        if is_overridden("listen", all_overrides) and host_of(job.listen) in LOOPBACK_HOSTS:
            options = replace(options, listen=options.listen or job.listen)
        job = _open_to_others(job, options, str(path))
        settings = options.settings()
        if options.invite:
            job = settings.with_invitation(job, [*all_overrides, f"listen={job.listen}"])
        job, resume_path = choose_run(job, path, runs, options, write_output)
        job = settings.with_earlier_invitation(
            job, resume_path, [*all_overrides, *options.agent_keys()]
        )
        screen = showing_run(write_output, options.dashboard, as_json, as_lines)
        if options.continues and is_pod_command():
            from coterie.launch.start.failed_starts import ending_failed_starts

            screen = ending_failed_starts(screen)
        run_job(job, runs, resume_path, screen, write_output, invite=options.invite)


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
    from coterie.config.job import load_job

    return load_job(path, overrides)


def _open_to_others(job: Job, options: OpenRunOptions, source: str) -> Job:
    """Return the job with remote agents and an address that they can reach."""
    from coterie.config.job import parse_job
    from coterie.launch.jobs.open_job import ONE_DAY_S, inviting_address, reachable_address

    job_data = options.with_keys(job).model_dump(by_alias=True)
    agents = options.agent_settings(job_data["agents"]) | {"invited": None}
    if "join_timeout_s" not in job.agents.model_fields_set:
        agents["join_timeout_s"] = ONE_DAY_S
    default_address = inviting_address if options.invite else reachable_address
    listen_address = options.listen or default_address(job.listen)
    return parse_job({**job_data, "listen": listen_address, "agents": agents}, source)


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
        use_device(options.device)
        job = options.with_keys(_load_job(path, options))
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


def _load_job(path: Path, options: FederateFlags) -> Job:
    """Load the job, and run the checks that do not need torch."""
    from coterie.config.installed import check_installed
    from coterie.config.job import load_job
    from coterie.config.named_code import check_named_code
    from coterie.launch.jobs.open_job import inviting_job

    if options.invite and options.simulate:
        raise JobError("--simulate has no real guests to invite. Remove --invite or --simulate.")
    overrides = options.changed_keys or []
    job = load_job(path, overrides)
    if job.federation is None:
        raise JobError(
            f"{path} has no `federation` key. Add one, such as `federation: {{guests: 3}}`, or "
            "use coterie train."
        )
    check_named_code(job)
    check_installed(job)
    if options.invite:
        return inviting_job(job, overrides)
    return job
