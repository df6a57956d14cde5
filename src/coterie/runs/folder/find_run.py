"""Finds and creates the folders of runs, and lists the files that belong to a run."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path

from coterie.errors import JobError

EVENTS_FILE = "events.jsonl"
CLAIM_FILE = ".queued"
MACHINES_FILE = "machines.json"  # the versions of the packages with which a queued job has run
SERVER_FILE = ".server.json"  # the settings and the working folder of `coterie serve`
JOB_NAME_VARIABLE = "COTERIE_QUEUED_AS"  # the name of the job, within a queued command
DEFAULT_RUNS_FOLDER = Path("runs")
NUM_SUGGESTED = 5
# The files that a run writes into its folder, besides checkpoints.
OWN_FILES = re.compile(
    r"job\.yaml|events\.jsonl|latest|graph\.json|(join|own|guest|coordinator|samples)\.key|guests"
    r"|\.in-use|(agent-\d+|coordinator|hub|spare|data-source)\.log(\.1)?|best(-.+)?\.safetensors"
    r"|[\w-]+\.guest\.key|([\w-]+\.)?privacy\.json|machines\.json|\.server\.json"
    r"|final\.safetensors|tracker-\w+\.(json|partial|log(\.1)?)|events\.out\.tfevents\..+"
    r"|(terms|scoring|parent)\.json|invited|\.backup|\.queued|\.save|\.stop"
    r"|events\.index(\.[0-9a-f]{8})?|split\.hashes|\.undeliverable.*"
    r"|start-\d+\.safetensors|(federation|split-[0-9a-f]{16})\.hashes|lineage\.txt"
    r"|opposite-best(-.+)?\.(safetensors|json)|\..+\.[0-9a-f]{8}\.partial"
)


def find_run(run: str, runs: Path, is_suggested: Callable[[Path], bool] = bool) -> Path:
    """Return the folder of a run, given its name or path. Raise JobError if there is none."""
    for folder in _folders_of(run, runs):
        return folder
    if any((folder / CLAIM_FILE).is_file() for folder in (Path(run), runs / run)):
        raise JobError(f"{run} is queued and has not started. To see why, run: coterie queue")
    suggested = [folder.name for folder in runs_in(runs) if is_suggested(folder)]
    newest = ", ".join(suggested[:NUM_SUGGESTED])
    hint = (
        f"The newest runs there are {newest}." if newest else "There are no runs there. Set --runs."
    )
    raise JobError(f"{run!r} is neither a run folder nor the name of a run in {runs}. {hint}")


def is_run(run: str, runs: Path) -> bool:
    """Return whether a name or path refers to a run."""
    return bool(_folders_of(run, runs))


def _folders_of(run: str, runs: Path) -> list[Path]:
    return [folder for folder in (Path(run), runs / run) if (folder / EVENTS_FILE).is_file()]


def runs_in(runs: Path) -> list[Path]:
    """Return the folders of all runs, the most recently active first."""
    logs = sorted(runs.glob(f"*/{EVENTS_FILE}"), key=lambda log: log.stat().st_mtime, reverse=True)
    return [log.parent for log in logs]


def reserve_folder(runs: Path, name: str) -> Path:
    """Create the next free folder for a job's name. Concurrent calls get different ones.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as runs:
    ...     [reserve_folder(Path(runs), "digits").name for _ in range(3)]
    ['digits', 'digits-2', 'digits-3']
    """
    runs.mkdir(parents=True, exist_ok=True)
    job = os.environ.get(JOB_NAME_VARIABLE, "")
    if job and re.fullmatch(re.escape(name) + r"(-\d+)?", job):
        name = f"{job}-run"  # The job itself has this name, although its workspace hides that.
    numbered = re.compile(re.escape(name) + r"-(\d+)")
    folder = runs / name
    while True:
        try:
            folder.mkdir()
            return folder
        except FileExistsError:
            taken = [int(m[1]) for path in runs.iterdir() if (m := numbered.fullmatch(path.name))]
            folder = runs / f"{name}-{max(taken, default=1) + 1}"
