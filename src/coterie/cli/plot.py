"""The `plot` and `track` commands."""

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
        help="The names or folders of the runs. Defaults to the newest run.",
        autocompletion=complete_run,
    ),
]
Metrics = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME", help="A curve to draw, such as `accuracy` or `'system/*'`. Can be repeated."
    ),
]
OutFile = Annotated[
    Path, typer.Option(metavar="FILE", help="The file to write: .png, .svg, .pdf or .csv.")
]


def plot(
    names: RunNames = None,
    out: OutFile = Path("curve.png"),
    metric: Metrics = None,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Plot loss and metrics, and compare runs.

    Curves are drawn by step and by time. The command also prints each run's last values and the
    settings in which the runs differ.

        coterie plot digits digits-2 --out curve.svg
    """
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
        typer.Argument(
            metavar="TRACKER...", help="One or more of tensorboard, mlflow, trackio and wandb."
        ),
    ],
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Upload a finished run to experiment trackers.

    Only what a tracker does not have yet is sent. Exits with 1 if a tracker fails.

        coterie track digits tensorboard mlflow
    """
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
