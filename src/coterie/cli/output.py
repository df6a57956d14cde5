"""What commands share: options, output as text or JSON, errors, and finding a run."""

from __future__ import annotations

import functools
import json
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from difflib import get_close_matches
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from coterie.config.hidden_secrets import hide_secrets
from coterie.errors import EXIT_REFUSED, CoterieError, JobError
from coterie.monitor.error_lines import print_error, printable_lines
from coterie.runs.event_text import EventCallback
from coterie.runs.find_run import DEFAULT_RUNS_FOLDER as DEFAULT_RUNS_FOLDER
from coterie.runs.find_run import EVENTS_FILE as EVENTS_FILE
from coterie.runs.find_run import find_run as find_run
from coterie.runs.find_run import runs_in as runs_in

if TYPE_CHECKING:
    from coterie.monitor.screen import Screen

# Takes the output as JSON data and as lines. With --json, lines without data go to stderr.
WriteOutput = Callable[[Mapping[str, Any] | None, Sequence[str]], None]
RunsFolder = Annotated[Path, typer.Option("--runs", metavar="DIR", help="The folder of all runs.")]
AsJson = Annotated[bool, typer.Option("--json", help="End with one line of JSON.")]
AsLines = Annotated[bool, typer.Option("--plain", help="Print events line by line.")]

RUN_HELP = "The name or folder of a run."


def complete_run(ctx: typer.Context, incomplete: str) -> list[str]:
    """Names of runs for shell completion, the newest first."""
    names = [folder.name for folder in runs_in(ctx.params.get("runs") or DEFAULT_RUNS_FOLDER)]
    return [name for name in names if name.startswith(incomplete)]


RunName = Annotated[str, typer.Argument(metavar="RUN", help=RUN_HELP, autocompletion=complete_run)]
JobFile = Annotated[Path, typer.Argument(metavar="JOB.yaml", help="The job file.")]
ClusterFile = Annotated[Path, typer.Option(metavar="FILE", help="The cluster file.")]
Overrides = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="Override a key, as a.b=value; repeatable."),
]

Epochs = Annotated[
    float | None,
    typer.Option(
        metavar="N",
        help="Stop after N epochs in total, including those before a resume. This sets "
        "`until.epochs`. The job's other limits still apply, and the first one reached ends "
        "the run.",
    ),
]
EngineOverrides = Annotated[
    list[str] | None,
    typer.Option(
        *("--set", "--engine"),
        metavar="KEY=VALUE",
        help="Override a key, as a.b=value; --engine ray is --set engine.kind=ray.",
    ),
]
ENGINE_KINDS = ("local", "ray")


def parse_overrides(arguments: Sequence[str]) -> list[str]:
    """The overrides of --set and --engine, in order.

    >>> parse_overrides(["ray", "batch=32"])
    ['engine.kind=ray', 'batch=32']
    """
    for argument in arguments:
        if "=" not in argument and argument not in ENGINE_KINDS:
            raise JobError(
                f"--set: expected a.b=value, found {argument!r}; "
                f"--engine takes {' or '.join(ENGINE_KINDS)}"
            )
    return [
        f"engine.kind={argument}" if argument in ENGINE_KINDS else argument
        for argument in arguments
    ]


def reject_option(ctx: typer.Context, arguments: Any) -> Any:
    """Refuse an unknown option before the script; those after it belong to the script."""
    first, *others = map(str, arguments if isinstance(arguments, list) else [arguments])
    if first == "-m":
        module = next(iter(others), "NAME")
        ctx.fail(
            f"expected a script, found the module {module}; name a file that holds: import runpy; "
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
    """Print a run's summary as JSON if asked for, its error to stderr, and end with its code."""
    if "error" in summary:
        summary = {**summary, "error": hide_secrets(str(summary["error"]))}
    write_output(summary, ())  # as text, the screen has shown it
    if "error" in summary:
        print_error(str(summary["error"]))
    raise typer.Exit(exit_code)


def screen_factory(as_json: bool, as_lines: bool) -> Callable[[], Screen]:
    """A function that opens the screen for a run's events."""
    from rich.console import Console

    from coterie.monitor.screen import PlainScreen, choose_screen

    if as_json:
        return lambda: PlainScreen(sys.stderr)  # stdout is for the JSON
    return lambda: PlainScreen(sys.stdout) if as_lines else choose_screen(Console())


@contextmanager
def lazy_screen(open_screen: Callable[[], Screen]) -> Iterator[EventCallback]:
    """Open the screen with the first event, so that a refused job draws none."""
    with ExitStack() as exit_stack:

        @functools.cache
        def screen() -> Screen:
            return exit_stack.enter_context(closing(open_screen()))

        yield lambda event: screen().show(event)


@contextmanager
def command_output(as_json: bool) -> Iterator[WriteOutput]:
    """The function that prints a command's output; a CoterieError becomes one line on stderr."""
    try:
        yield _write_json if as_json else _write_lines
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


def _write_lines(value: Mapping[str, Any] | None, lines: Sequence[str]) -> None:
    for line in lines:
        print(printable_lines(line), flush=True)


def newest_run(name: str, runs: Path) -> Path:
    """The folder of a job's last run; runs are called NAME, NAME-2, NAME-3 and so on."""
    numbered = re.compile(rf"{re.escape(name)}(?:-(\d+))?")
    found = {
        int(match[1] or 0): folder
        for folder in runs.glob(f"{name}*")
        if (match := numbered.fullmatch(folder.name)) and folder.is_dir()
    }
    if not found:
        raise JobError(
            f"expected a run of {name} in {runs} to resume, found none; "
            "leave out --resume to start one, or name its folder with --resume-from"
        )
    saved = [number for number, folder in found.items() if (folder / "checkpoints").exists()]
    return found[max(saved or found)]


def latest_run(runs: Path) -> Path:
    """The folder of the run with the newest event."""
    found = runs_in(runs)
    if not found:
        raise JobError(f"expected a run in {runs}, found none; name its folder, or set --runs")
    return found[0]
