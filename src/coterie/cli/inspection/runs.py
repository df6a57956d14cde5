"""The `runs` command, which compares and deletes runs."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from coterie.cli.help_screen import Command, Group
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    RUN_HELP,
    AsJson,
    RunsFolder,
    command_output,
    complete_run,
    runs_in,
    terminal_width,
)
from coterie.errors import CoterieError, JobError
from coterie.runs.folder.find_run import find_run, is_run


class RunsGroup(Group):
    """Explains how to compare some runs, if their names are given in place of a subcommand."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if args[0] not in self.commands and not ctx.resilient_parsing:
            ctx.fail(
                "`coterie runs` lists all runs, and takes no names. Compare some runs with "
                "`coterie plot RUN RUN`, or score them on one file with "
                "`coterie evaluate RUN RUN FILE`. Delete runs with `coterie runs rm RUN`."
            )
        return super().resolve_command(ctx, args)


app = typer.Typer(cls=RunsGroup, invoke_without_command=True)


@app.callback()
def list_runs(
    context: typer.Context, runs: RunsFolder = DEFAULT_RUNS_FOLDER, as_json: AsJson = False
) -> None:
    """Compare runs in one table, or delete them.

    The table shows each run's best score, duration, machines and parent, and the data and settings
    in which it differs from the runs of similar jobs. Scores are ranked only among runs that have
    the same held-out samples. `--json` lists the newest run first, with all settings that differ.
    """
    if context.invoked_subcommand is not None:
        return
    with command_output(as_json) as write_output:
        from coterie.monitor.run_table.facts import RunFacts
        from coterie.monitor.run_table.table import RunTable
        from coterie.pool.overview import run_states
        from coterie.pool.queue import Queue

        states = {}
        with suppress(CoterieError):  # The runs can be listed without the queue.
            states = run_states(Queue())
        found = {}
        for folder in runs_in(runs):
            with suppress(FileNotFoundError):  # The run has just been deleted.
                found[folder.name] = RunFacts.read(folder).in_state(states.get(folder.resolve()))
        table = RunTable(found)
        rows = {row.name: row.as_dict() for row in table.rows}
        lines = table.lines(terminal_width()) if found else [f"No runs in {runs}."]
        write_output({"runs": [rows[name] for name in found]}, lines)


@app.command(cls=Command)
def rm(
    names: Annotated[
        list[str], typer.Argument(metavar="RUN...", help=RUN_HELP, autocompletion=complete_run)
    ],
    with_files: Annotated[
        bool,
        typer.Option(
            "--files", help="Also delete a queued job's only copies of files that it wrote."
        ),
    ] = False,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Delete runs, including their checkpoints and best weights.

    Your own files in a run folder are kept. A run that is in use cannot be deleted. A queued
    job also leaves the queue, and loses its frozen code and its copies of the project's files.
    """
    with command_output(as_json) as write_output:
        from coterie.pool.cleaning import remove_run
        from coterie.pool.queue import Queue

        left: dict[str, list[str]] = {}
        lines: list[str] = []
        beside: list[Path] = []
        folders = [_without_dots(each) for name in names for each in _folders(name, runs)]
        _check_unambiguous(names, folders, runs)
        for folder in dict.fromkeys(folders):
            paths = remove_run(Queue(), folder, with_files)
            kept = left[str(folder)] = [path.name for path in paths if path.parent == folder]
            beside += [path for path in paths if path.parent != folder]
            more = f", except for your own files: {', '.join(kept)}" if kept else ""
            lines.append(f"Deleted {folder}{more}.")
        others = [str(path) for path in dict.fromkeys(beside) if path.exists()]
        for path in others:
            lines.append(f"Kept {path}, which is in use or has files that only --files deletes.")
        write_output({"left": left} | ({"kept": others} if others else {}), lines)


def _check_unambiguous(names: list[str], folders: list[Path], runs: Path) -> None:
    """Refuse a name that means one run as a folder, and another one for `predict`."""
    from coterie.runs.folder.newest_run import trained_runs

    for name in names:
        found = trained_runs(name, runs)
        if found and found[-1].resolve() not in map(Path.resolve, folders):
            raise JobError(
                f"{name} could mean {runs / name} or {found[-1]}, the newest run of that job. "
                "Name the folder that you want to delete."
            )


def _folders(name: str, runs: Path) -> list[Path]:
    """Return the run folders of a name, including those of which only a job's remains are left."""
    from coterie.cluster.workspaces.tree import JOB_MARK
    from coterie.pool.control import resolve
    from coterie.pool.queue import Queue

    if not is_run(name, runs):
        with suppress(JobError):
            found = resolve(Queue(), name, runs)
            folders = [found] if isinstance(found, Path) else [e.submission.run_path for e in found]
            # Only an ID may refer to the run of another project.
            if name.isdecimal() or folders[0].parent.resolve() == runs.resolve():
                return folders
        if any((runs / f"{name}.{kind}" / JOB_MARK).exists() for kind in ("code", "files")):
            return [runs / name]
    return [find_run(name, runs)]


def _without_dots(folder: Path) -> Path:
    """Return a path whose last part is the folder's name, without following links."""
    return folder if folder.name else folder.absolute()
