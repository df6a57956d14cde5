"""What all commands share: common options, text and JSON output, errors, and finding runs."""

from __future__ import annotations

import json
import math
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer

from coterie.config.hidden_secrets import hide_secrets
from coterie.errors import EXIT_REFUSED, CoterieError, JobError
from coterie.launch.display.output import WriteOutput as WriteOutput
from coterie.launch.display.output import write_lines
from coterie.monitor.error_lines import print_error, printable_lines
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER as DEFAULT_RUNS_FOLDER
from coterie.runs.folder.find_run import EVENTS_FILE as EVENTS_FILE
from coterie.runs.folder.find_run import find_run as find_run_folder
from coterie.runs.folder.find_run import runs_in as runs_in

RunsFolder = Annotated[
    Path, typer.Option("--runs", metavar="DIR", help="The folder that contains the run folders.")
]
Encoding = Annotated[
    str,
    typer.Option(
        metavar="NAME",
        help="The encoding of data files that are not in Unicode, such as `gb18030`, `big5`, "
        "`shift_jis` or `cp1251`. By default it is detected.",
    ),
]
AsJson = Annotated[
    bool,
    typer.Option(
        "--json",
        help="Print the result, or the error, as one line of JSON on stdout.",
    ),
]
AsLines = Annotated[
    bool,
    typer.Option("--plain", help="Print log lines instead of the live screen, even on a terminal."),
]

RUN_HELP = "The name or folder of a run."


def complete_run(ctx: typer.Context, incomplete: str) -> list[str]:
    """List run names for shell completion, newest first."""
    names = [folder.name for folder in runs_in(ctx.params.get("runs") or DEFAULT_RUNS_FOLDER)]
    return [name for name in names if name.startswith(incomplete)]


RunName = Annotated[str, typer.Argument(metavar="RUN", help=RUN_HELP, autocompletion=complete_run)]
JobFile = Annotated[Path, typer.Argument(metavar="JOB.yaml", help="The job file.")]
ClusterFile = Annotated[
    Path, typer.Option(metavar="FILE", help="The YAML file that describes the cluster.")
]
Overrides = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help="Override a key of the job, such as `batch=128` or `until.minutes=5`. Can be "
        "repeated.",
    ),
]

Memory = Annotated[
    str | None,
    typer.Option(
        metavar="2GB",
        help="The memory that each agent may use, such as `2GB` or `2Gi`. By default, the agents "
        "on a device divide its free memory.",
    ),
]
Epochs = Annotated[
    float | None,
    typer.Option(
        metavar="N",
        help="Stop after N epochs, including those before a resume. The job's other limits "
        "still apply.",
    ),
]
EngineOverrides = Annotated[
    list[str] | None,
    typer.Option(
        *("--set", "--engine"),
        metavar="KEY=VALUE",
        help="Override a key of the job, such as `batch=128`. Can be repeated, and takes "
        "precedence over the other options.",
    ),
]
ENGINE_KINDS = ("local", "ray")


def parse_overrides(arguments: Sequence[str]) -> list[str]:
    """Return the overrides that `--set` and `--engine` give, in order.

    >>> parse_overrides(["ray", "batch=32"])
    ['engine.kind=ray', 'batch=32']
    """
    for argument in arguments:
        if "=" not in argument and argument not in ENGINE_KINDS:
            raise JobError(
                "--set needs KEY=VALUE, such as batch=128, and --engine needs "
                f"{' or '.join(ENGINE_KINDS)}, but got {argument!r}."
            )
    return [
        f"engine.kind={argument}" if argument in ENGINE_KINDS else argument
        for argument in arguments
    ]


def reject_option(ctx: typer.Context, arguments: Any) -> Any:
    """Reject an unknown option before the script. Options after it belong to the script."""
    first, *others = map(str, arguments if isinstance(arguments, list) else [arguments])
    if first == "-m":
        module = next(iter(others), "NAME")
        ctx.fail(
            f"Coterie cannot run modules with -m. Pass a script that contains: import runpy; "
            f'runpy.run_module("{module}", run_name="__main__")'
        )
    if first.startswith("-"):
        known = [name for param in ctx.command.params for name in param.opts]
        similar = get_close_matches(first.partition("=")[0], known, n=1)
        ctx.fail(f"No such option: {first}" + (f" (did you mean {similar[0]}?)" if similar else ""))
    return arguments


def exit_with_summary(
    summary: Mapping[str, Any], exit_code: int, write_output: WriteOutput
) -> NoReturn:
    """Print the run's JSON summary if requested and any error, and exit with the run's code."""
    if "error" in summary:
        summary = {**summary, "error": hide_secrets(str(summary["error"]))}
    write_output(summary, ())  # The screen has already shown it as text.
    if "error" in summary:
        print_error(str(summary["error"]))
    raise typer.Exit(exit_code)


@contextmanager
def command_output(as_json: bool) -> Iterator[WriteOutput]:
    """Yield the function that prints a command's output, and report a CoterieError in one line."""
    try:
        yield _write_json if as_json else write_lines
    except CoterieError as error:
        message = print_error(str(error))
        if as_json:
            _write_json({"error": message}, ())
        raise typer.Exit(EXIT_REFUSED) from None


def _write_json(value: Mapping[str, Any] | None, lines: Sequence[str]) -> None:
    if value is None:
        print(*map(printable_lines, lines), sep="\n", file=sys.stderr, flush=True)
    else:
        print(json.dumps(value))


def terminal_width() -> float:
    """Return the width of the terminal, which is unlimited if the output goes elsewhere."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else math.inf


def find_run(run: str, runs: Path) -> Path:
    """Return the folder of a run, given its name, its path or the ID of its job."""
    if run.isdecimal():
        from coterie.pool.control import resolve
        from coterie.pool.queue import Queue

        found = resolve(Queue(), run, runs)
        run = str(found if isinstance(found, Path) else found[0].submission.run_path)
    return find_run_folder(run, runs)


def latest_run(runs: Path) -> Path:
    """Return the folder of the run that logged the most recent event."""
    found = runs_in(runs)
    if not found:
        raise JobError(f"There are no runs in {runs}. Pass a run folder, or set --runs.")
    return found[0]
