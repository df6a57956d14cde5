"""Selects the curves of runs, and lists their last values."""

from __future__ import annotations

import csv
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from fnmatch import fnmatchcase
from pathlib import Path
from typing import IO, Any

from coterie.errors import JobError
from coterie.monitor.curves import Curves, Point
from coterie.monitor.settings import Settings, compared, differing, read_settings
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log.event_log import follow
from coterie.runs.log.event_text import (
    BLANK,
    aligned,
    format_duration,
    format_number,
    join_some,
    json_numbers,
    printable,
)
from coterie.runs.log.shown_metrics import shown_name, shown_value
from coterie.runs.spreadsheet_text import escape_formula

NUM_DEFAULT_CURVES = 4
LOSSES = ("train/loss", "train/epoch_loss", "train/round_loss")


@dataclass(frozen=True)
class RunCurves:
    """The name, curves and settings of a run."""

    name: str
    points: Mapping[str, Sequence[Point]]
    settings: Settings

    @property
    def end(self) -> Point:
        """The last point of any curve."""
        return max((points[-1] for points in self.points.values()), default=Point(0, 0.0, 0.0))


def name_runs(folders: Sequence[Path]) -> dict[str, Path]:
    """Name each run once. Runs are named by their paths if their folder names are not unique."""
    paths = list(dict.fromkeys(folder.resolve() for folder in folders))
    are_names_unique = len({path.name for path in paths}) == len(paths)
    return {printable(p.name if are_names_unique else os.path.relpath(p)): p for p in paths}


def read_runs(folders: Sequence[Path]) -> list[RunCurves]:
    """Read the curves and the settings of each run."""
    return [
        RunCurves(
            name, Curves(follow(path / EVENTS_FILE, until=lambda: True)).points, read_settings(path)
        )
        for name, path in name_runs(folders).items()
    ]


def curve_names(runs: Sequence[RunCurves]) -> list[str]:
    return list(dict.fromkeys(name for run in runs for name in run.points))


def default_curves(runs: Sequence[RunCurves]) -> list[str]:
    """Select the loss curve with the most points, followed by the first metrics."""
    names = curve_names(runs)
    losses = sorted(
        (name for name in LOSSES if name in names),
        key=lambda name: -min(len(run.points.get(name, ())) for run in runs),
    )
    scores = [name for name in names if name.startswith(("eval/", "serving/"))]
    scores.sort(key=lambda name: (name.count("/"), name.endswith("loss")))
    return [*losses[:1], *scores][:NUM_DEFAULT_CURVES]


def choose_curves(runs: Sequence[RunCurves], wanted: Sequence[str]) -> list[str]:
    """Select curves by name, suffix or glob pattern, and raise JobError if none matches.

    >>> run = RunCurves("a", {"train/loss": [], "eval/f1": [], "eval/test_loss": []}, {})
    >>> choose_curves([run], ["F1", "train/*"])
    ['eval/f1', 'train/loss']
    """
    if not (names := curve_names(runs)):
        raise JobError(
            f"{join_some([run.name for run in runs], ', ')}: there are no losses or metrics to "
            "plot yet. Wait for the first steps, or choose another run."
        )
    chosen = dict.fromkeys(name for pattern in wanted for name in _matching(names, pattern))
    return list(chosen) or default_curves(runs) or names[:NUM_DEFAULT_CURVES]


def _matching(names: Sequence[str], pattern: str) -> list[str]:
    end = f"*/{pattern.lower().replace('[', '[[]')}"
    if found := [
        name
        for name in names
        if any(fnmatchcase(f"/{n.lower()}", end) for n in (name, shown_name(name)))
    ]:
        return found
    ends = list(dict.fromkeys(name.rpartition("/")[2] for name in names))
    similar = get_close_matches(pattern, [*ends, *names], n=1)
    advice = f"Did you mean {similar[0]}?" if similar else f"Choose one of {', '.join(ends)}."
    raise JobError(f"There is no curve named {pattern!r}. {advice}")


def as_dict(runs: Sequence[RunCurves], names: Sequence[str]) -> dict[str, Any]:
    """Return each run's progress, last values and differing settings as JSON data."""
    keys = differing([run.settings for run in runs])
    return {
        run.name: {
            "steps": run.end.step,
            "elapsed_s": run.end.elapsed_s,
            "last": json_numbers({n: run.points[n][-1].value for n in names if n in run.points}),
            "settings": {key: compared(run.settings).get(key) for key in keys},
        }
        for run in runs
    }


def table_lines(runs: Sequence[RunCurves], names: Sequence[str]) -> list[str]:
    """Format the runs' progress and last values, with one column per run."""
    columns = [["last values", "steps", "time", *map(shown_name, names)]] + [
        [
            run.name,
            f"{run.end.step:,}",
            format_duration(run.end.elapsed_s),
            *(
                format_number(shown_value(n, run.points[n][-1].value)) if n in run.points else BLANK
                for n in names
            ),
        ]
        for run in runs
    ]
    return ["  ".join(row).rstrip() for row in zip(*map(aligned, columns), strict=True)]


def write_csv(runs: Sequence[RunCurves], names: Sequence[str], file: IO[str]) -> None:
    """Write one row per point."""
    writer = csv.writer(file)
    writer.writerow(["run", "curve", *Point._fields])
    for run in runs:
        for name in names:
            labels = [escape_formula(run.name), escape_formula(name)]
            writer.writerows([*labels, *point] for point in run.points.get(name, ()))
