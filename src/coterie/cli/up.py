"""The `up` command, which starts a run that other machines join."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import dropwhile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperCommand

from coterie.cli.containers import RestartOptions
from coterie.cli.option_groups import expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    Overrides,
    RunsFolder,
    command_output,
    reject_option,
    screen_factory,
)
from coterie.cli.train import (
    LearnOptions,
    ResumeFromOption,
    ResumeOption,
    find_resume_path,
    run_job,
)
from coterie.errors import JobError

if TYPE_CHECKING:
    from coterie.config.job import Job

CONTEXT_SETTINGS = {"ignore_unknown_options": True}  # They belong to the script.
ONE_DAY_S = 86_400.0  # The default time to wait for remote agents.


class UpCommand(TyperCommand):
    """Leaves an `--epochs` that follows a script to that script, as earlier releases did."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        script_words = dropwhile(lambda word: not word.endswith(".py"), args)
        ctx.meta[__name__] = any(word.partition("=")[0] == "--epochs" for word in script_words)
        return super().parse_args(ctx, args)

    def get_params(self, ctx: Any) -> list[Any]:
        params = super().get_params(ctx)
        return [each for each in params if each.name != "epochs" or not ctx.meta.get(__name__)]


@dataclass(frozen=True)
class OpenRunOptions(RestartOptions, LearnOptions):
    wait: Annotated[
        int,
        typer.Option(
            metavar="N",
            min=1,
            help="Start training once this many remote agents have joined, or `agents.remote` "
            "if that is larger.",
        ),
    ] = 1
    listen: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="The address that other machines connect to. Defaults to this machine's "
            "address and a free port.",
        ),
    ] = ""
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
    resume: ResumeOption = False
    resume_from: ResumeFromOption = None

    def agent_settings(self, agents: Mapping[str, Any]) -> dict[str, Any]:
        """Return the job's `agents` section with these options applied."""
        given = {"key_minutes": self.key_minutes}
        remote, ship = max(agents["remote"], self.wait), agents["ship"] or self.ship
        given_settings = {key: value for key, value in given.items() if value is not None}
        if self.agents == 0:
            agents = {**agents, "local": 0, "speeds": None, "spares": 0}
        return {**agents, "remote": remote, "ship": ship, **given_settings}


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
) -> None:
    """Start a run that other machines can join.

    The command prints the `coterie join` line for the other machines, and waits up to a day for the
    first of them. More can join at any time. `--epochs` after a script is passed to the script.

        coterie up job.yaml
        coterie up train.py --epochs 10
    """
    with command_output(as_json) as write_output:
        # A job with no local agents is invalid until its remote agents have been added.
        common = replace(options, agents=options.agents or None)
        all_overrides = [*common.overrides(), *(overrides or ())]
        job = _open_to_others(
            load_job_or_script(path, args or (), all_overrides), options, str(path)
        )
        resume_path = find_resume_path(job.name, runs, options.resume, options.resume_from)
        resume_path = options.resume_or_exit(job, runs, resume_path, write_output)
        open_screen = screen_factory(as_json, as_lines=False)
        run_job(job, runs, resume_path, open_screen, write_output, options.dashboard)


def load_job_or_script(path: Path, args: Sequence[str], overrides: Sequence[str]) -> Job:
    """Load a job file, or build the job that runs a script."""
    if path.suffix == ".py":
        from coterie.launch.choose_trainer import script_job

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

    job_data = options.with_keys(job).model_dump(by_alias=True)
    agents = options.agent_settings(job_data["agents"])
    if "join_timeout_s" not in job.agents.model_fields_set:
        agents["join_timeout_s"] = ONE_DAY_S
    listen_address = options.listen or _reachable_address(job.listen)
    return parse_job({**job_data, "listen": listen_address, "agents": agents}, source)


def _reachable_address(listen: str) -> str:
    """Replace a loopback or wildcard host with this machine's network address."""
    from coterie.machine.addresses import LOOPBACK_HOSTS, local_address

    host, _, port = listen.rpartition(":")
    if host not in (*LOOPBACK_HOSTS, "0.0.0.0", "*"):
        return listen
    try:
        return f"{local_address()}:{port}"
    except OSError:  # without a network only agents on this machine can join
        return listen
