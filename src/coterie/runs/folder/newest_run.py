"""Finds the model that the name of a job means: that of its newest run with weights."""

from __future__ import annotations

import re
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path

from coterie.config.yaml_io import read_mapping
from coterie.errors import CoterieError
from coterie.runs.checkpoints.checkpoint import run_checkpoints
from coterie.runs.folder.find_run import EVENTS_FILE, is_run, runs_in
from coterie.runs.log.event_log import StoredEvents


def trained_runs(name: str, runs: Path) -> list[Path]:
    """Return the runs of a job that have weights, the newest last. A path has none."""
    if Path(name).name != name or Path(name, EVENTS_FILE).is_file():
        return []
    numbered = re.compile(re.escape(name) + r"(?:-(\d+))?")
    numbers = {
        folder: int(match[1] or 0)
        for folder in runs_in(runs)
        if (match := numbered.fullmatch(folder.name))
        and (folder.name == name or _job_name(folder) in (name, None))
        and (any(folder.glob("best*.safetensors")) or run_checkpoints(folder))
    }
    if len(numbers) < 2:
        return [*numbers]
    # The number of a deleted run is used again, so the start decides.
    return sorted(numbers, key=lambda folder: (_started_s(folder), numbers[folder]))


def take_newest_run(name: str, runs: Path) -> Path | None:
    """Return the newest run of a job that has weights, and say so if there was a choice."""
    found = trained_runs(name, runs)
    if found and found != [runs / name]:
        _announce(name, found[-1], found[-1].resolve())
    return found[-1] if found else None


def names_run(name: str, runs: Path) -> bool:
    """Return whether a name or path refers to a run, or to a job that has one with weights."""
    return is_run(name, runs) or bool(trained_runs(name, runs))


@cache  # A command looks up its model several times.
def _announce(name: str, shown: Path, resolved: Path) -> None:
    print(f"Using {shown}, the newest run of {name} that has weights.", file=sys.stderr)


def _job_name(folder: Path) -> str | None:
    """Return the name in a run's job file, which a script that ran alone does not have."""
    with suppress(CoterieError):
        return str(read_mapping(folder / "job.yaml", "job").get("name"))
    return None


def _started_s(folder: Path) -> float:
    with suppress(CoterieError):
        for event in StoredEvents(folder / EVENTS_FILE):
            return float(event["time_s"])
    return 0.0
