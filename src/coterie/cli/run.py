"""The `run` command, for scripts that have their own training loop."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated

import typer

from coterie.cli.option_groups import expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    EngineOverrides,
    RunsFolder,
    command_output,
    parse_overrides,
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

# Options after the script belong to the script.
CONTEXT_SETTINGS = {"allow_interspersed_args": False, "ignore_unknown_options": True}


@dataclass(frozen=True)
class ScriptRunOptions(LearnOptions):
    resume: ResumeOption = False
    resume_from: ResumeFromOption = None
    alone: Annotated[
        bool,
        typer.Option(
            "--alone", help="Run the script with plain Python, without agents or a run folder."
        ),
    ] = False
    changed_keys: EngineOverrides = None

    def reject_run_options(self) -> None:
        """Raise JobError for options that have no effect with `--alone`."""
        changed_options = (
            f"--{f.name}" for f in fields(self) if getattr(self, f.name) != f.default
        )
        given = [
            option.replace("_", "-").replace("changed-keys", "set") for option in changed_options
        ]
        if given != ["--alone"] and not (
            set(given) == {"--alone", "--agents"} and self.agents == 1
        ):
            others = ", ".join(option for option in given if option != "--alone")
            raise JobError(f"--alone starts no agents, so it cannot be combined with {others}.")


@expand_options(ScriptRunOptions)
def run(
    words: Annotated[
        list[str],
        typer.Argument(
            metavar="SCRIPT.py [ARGS]",
            help="A script that calls `coterie.join()`, followed by its own arguments.",
            callback=reject_option,
        ),
    ],
    options: ScriptRunOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Run your own training script on several agents.

    Coterie's options go before the script, and the script's own options go after it. `--epochs`
    before the script can stop the script's loop early, but cannot extend it.

        coterie run --agents 4 train.py --epochs 10
    """
    with command_output(as_json) as write_output:
        from coterie.launch.choose_trainer import script_job

        overrides = [*options.overrides(), *parse_overrides(options.changed_keys or ())]
        job = script_job(Path(words[0]), words[1:], {}, overrides)
        if options.alone:
            options.reject_run_options()
            raise typer.Exit(run_plain_python(words))
        resume_path = find_resume_path(job.name, runs, options.resume, options.resume_from)
        open_screen = screen_factory(as_json, as_lines=False)
        run_job(job, runs, resume_path, open_screen, write_output, options.dashboard)


def run_plain_python(arguments: Sequence[str]) -> int:
    """Run a script with plain Python, replacing this process where the system allows it."""
    command = [sys.executable, *arguments]
    if os.name == "posix":
        os.execv(command[0], command)
    return subprocess.call(command)
