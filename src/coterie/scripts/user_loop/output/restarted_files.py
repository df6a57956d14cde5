"""Sets the files of a restarted script back to the point from which its training continues."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from os import unlink  # While a script catches up, `os.unlink` would spare the run's files.
from pathlib import Path
from typing import Any

from coterie.errors import JobError
from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.folder.written_files import FIRST_STATE_FILE, WrittenFiles, timestamp_ns
from coterie.scripts.files.write_watcher import WriteWatcher, unwatched
from coterie.scripts.ranks.kept_files import KEPT_FOLDER, KeptFiles
from coterie.scripts.ranks.restore.logs import log_ends, rewind_logs
from coterie.scripts.user_loop.output.training_files import TrainingFiles

EMPTY_END = [0, hashlib.sha256().hexdigest()[:16]]
OTHER_START_ERROR = (
    "The run has restarted from its first step, but the script now begins with other weights. It "
    "has probably loaded a checkpoint that native code or another program has saved for it. Start "
    "a new run, and first move that checkpoint away unless the script should continue from it."
)
FileState = dict[str, Any]  # see `file_state`


class RestartedFiles:
    """The files of a run outside a pool. `ReplayedFiles` covers those of a queued script."""

    def __init__(self, watcher: WriteWatcher, is_main: Callable[[], bool]) -> None:
        self._watcher = watcher
        self._files = watcher.files
        self._is_main = is_main
        self._earlier = {*own_names(watcher.files)}

    def state_dict(self) -> FileState:
        """Return the state of the main process's files, which belongs in a checkpoint."""
        return file_state(self._files) if self._is_main() else {}

    def rewind_to_start(
        self, training: TrainingFiles, digest: Callable[[], int], is_restart: Callable[[], bool]
    ) -> None:
        """Return to the files before the first step. `digest` describes the weights.

        Raises:
            JobError: If a restarted script has loaded other weights than in its first attempt.
        """
        if not self._is_main():
            return
        start = {"weights": digest(), "reads": training.digest_of_reads()}
        first = self._first_state(start)
        has_other_weights = first.get("weights", start["weights"]) != start["weights"]
        # If its files are the same, the script only seeds its weights differently each time.
        if has_other_weights and (
            first["reads"] != start["reads"] or training.view.newest_ns > first["time_ns"]
        ):
            raise JobError(OTHER_START_ERROR)
        self.rewind(first, is_restart)

    def rewind(self, state: FileState, is_restart: Callable[[], bool]) -> None:
        """Return to the files of a checkpoint.

        Newer files are set aside only if the run has restarted by itself, because a user who
        resumes it may want what the script has saved when it was stopped.
        """
        if not self._is_main():
            return
        folder = new_kept_folder(self._files)
        newer = newer_files(self._files, self._earlier - self._watcher.tables, state)
        newer = [name for name in newer if self._is_stale_result(self._files.project / name)]
        if newer and is_restart():
            set_aside(self._files, newer, folder)
        self._watcher.flush_logs()
        rewind_logs(state.get("log_ends", {}), folder)
        self._watcher.seek_log_ends()

    def _is_stale_result(self, path: Path) -> bool:
        """An empty file holds no result, but may tell the script what it has already done."""
        with unwatched(), suppress(OSError):
            return str(path) not in self._watcher.touched and path.stat().st_size > 0
        return False

    def _first_state(self, start: FileState) -> FileState:
        """Return the state before the run's first step. Its first attempt stores it instead."""
        files = self._files
        path = files.folder / FIRST_STATE_FILE
        with unwatched(), suppress(OSError, ValueError):
            if path.exists():
                state: FileState = json.loads(path.read_text("utf-8"))
                appended = (name for name, each in files.records.all().items() if each.is_appended)
                return state | {"log_ends": dict.fromkeys(appended, EMPTY_END) | state["log_ends"]}
            path.parent.mkdir(parents=True, exist_ok=True)
            with atomic_write(path) as partial:
                partial.write_text(json.dumps(file_state(files) | start), "utf-8")
        return {}


def own_names(files: WrittenFiles) -> list[str]:
    """Return the names of the files whose present content the run has written."""
    with unwatched():
        return list(filter(files.own, files.records.all()))


def file_state(files: WrittenFiles) -> FileState:
    """Return which files the script has written, and where its logs end."""
    return {"names": own_names(files), "log_ends": log_ends(), "time_ns": timestamp_ns()}


def newer_files(files: WrittenFiles, names: Iterable[str], state: FileState) -> list[str]:
    """Return those of the names that did not exist yet in a state."""
    newer = []
    for name in sorted({*names} - {*state["names"]}) if state else ():
        record = files.own(name)
        # An older file may only have been missing on the machine that saved the state.
        if record and record.written_ns > state["time_ns"] and not record.overwritten:
            newer.append(name)
    return newer


def set_aside_replayed(training: TrainingFiles, state: FileState, is_main: bool) -> None:
    """Set aside what a script has saved while it passed over finished steps, with other weights.

    The names of the state stay, because the script may delete those files later.
    """
    files = training.files
    names = sorted({*training.take_replayed()} - {*state["names"]})
    if names and (is_main or not files.is_joined):  # Another machine keeps files of its own.
        set_aside(files, names, new_kept_folder(files))


def new_kept_folder(files: WrittenFiles) -> Path:
    """Return the folder for the files that are set aside now."""
    return files.folder / KEPT_FOLDER / time.strftime("%Y-%m-%d-%H%M%S")


def set_aside(files: WrittenFiles, names: Iterable[str], folder: Path) -> None:
    """Move files of the run into a folder."""
    kept = KeptFiles(folder, files.project)
    kept.begin_training()
    for name in names:
        with suppress(OSError):  # A file that cannot be kept stays in its place.
            with unwatched():
                kept.keep(files.project / name)
            unlink(files.project / name)
