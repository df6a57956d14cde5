"""The `runs` command, which lists and deletes runs."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from coterie.cli.help_screen import Command, Group
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    RUN_HELP,
    AsJson,
    RunsFolder,
    command_output,
    complete_run,
    find_run,
    runs_in,
)
from coterie.runs.log.shown_metrics import shown_metrics

app = typer.Typer(cls=Group, invoke_without_command=True)


@app.callback()
def list_runs(
    context: typer.Context, runs: RunsFolder = DEFAULT_RUNS_FOLDER, as_json: AsJson = False
) -> None:
    """List runs with their state, size and score, or delete them."""
    if context.invoked_subcommand is not None:
        return
    with command_output(as_json) as write_output:
        from coterie.runs.folder.overview import overview_of
        from coterie.runs.log.event_text import format_number, padded

        found = [overview_of(folder) for folder in runs_in(runs)]
        lines = [
            f"{padded(each.folder.name, 24)}  {each.state:<11}  {each.num_bytes / 1e6:>9,.1f} MB  "
            f"{time.strftime('%Y-%m-%d %H:%M', time.localtime(each.changed_s))}  "
            + ("best " if each.are_best else "")
            + ", ".join(
                f"{name} {format_number(value)}"
                for name, value in shown_metrics(each.scores).items()
            )
            for each in found
        ]
        none = f"No runs in {runs}."
        write_output({"runs": [each.as_dict() for each in found]}, lines or [none])


@app.command(cls=Command)
def rm(
    names: Annotated[
        list[str], typer.Argument(metavar="RUN...", help=RUN_HELP, autocompletion=complete_run)
    ],
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Delete runs, including their checkpoints and best weights.

    Your own files in a run folder are kept. A run that is in use cannot be deleted.
    """
    with command_output(as_json) as write_output:
        from coterie.runs.folder.overview import delete_run

        left: dict[str, list[str]] = {}
        lines: list[str] = []
        for folder in dict.fromkeys(_without_dots(find_run(name, runs)) for name in names):
            kept = left[str(folder)] = [path.name for path in delete_run(folder)]
            more = f", except for your own files: {', '.join(kept)}" if kept else ""
            lines.append(f"Deleted {folder}{more}.")
        write_output({"left": left}, lines)


def _without_dots(folder: Path) -> Path:
    """Return a path whose last part is the folder's name, without following links."""
    return folder if folder.name else folder.absolute()
