"""The commands plot, which draws and compares runs, and track, which sends one to trackers."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    RunName,
    RunsFolder,
    command_output,
    complete_run,
    find_run,
    latest_run,
)
from coterie.errors import EXIT_FAILED

RunNames = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[RUN]...",
        help="Names or folders of runs; by default the newest.",
        autocompletion=complete_run,
    ),
]
Metrics = Annotated[
    list[str] | None,
    typer.Option(metavar="NAME", help="A curve, as accuracy or 'system/*'; repeatable."),
]
OutFile = Annotated[Path, typer.Option(metavar="FILE", help="A .png, .svg, .pdf or .csv file.")]


def plot(
    names: RunNames = None,
    out: OutFile = Path("curve.png"),
    metric: Metrics = None,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Draw loss and scores by step and by time; compare runs and their settings."""
    with command_output(as_json) as write_output:
        from coterie.cli.protect_inputs import check_outputs
        from coterie.monitor.plots import comparison, files

        files.check_suffix(out)
        folders = [find_run(name, runs) for name in names] if names else [latest_run(runs)]
        check_outputs([out], folders)
        found = comparison.read_runs(folders)
        files.write_curves(found, metric or (), out)
        shown = comparison.choose_curves(found, metric or ())
        write_output(
            {"path": str(out), "runs": comparison.as_dict(found, shown)},
            [*comparison.table_lines(found, shown), f"Wrote {out}."],
        )


def track(
    run: RunName,
    trackers: Annotated[
        list[str],
        typer.Argument(metavar="TRACKER...", help="tensorboard, mlflow, trackio or wandb."),
    ],
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Send a run that has ended to experiment trackers, or what they lack of it."""
    with command_output(as_json) as write_output:
        from coterie.config.installed import installed_trackers
        from coterie.runs.run_lock import check_unused
        from coterie.runs.tracker_processes import TrackerProcesses

        folder, names = find_run(run, runs), installed_trackers(trackers)
        check_unused(folder)
        failed = TrackerProcesses(folder, names).close()
        sent = [name for name in names if name not in failed]
        write_output({"sent": sent, "failed": failed}, [f"Sent {folder} to {n}." for n in sent])
        raise typer.Exit(EXIT_FAILED if failed else 0)
