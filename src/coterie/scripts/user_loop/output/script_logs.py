"""Sets the logs of a restarted script back, so that repeated steps do not add their lines twice."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.folder.written_files import FIRST_ENDS_FILE
from coterie.scripts.ranks.kept_files import KEPT_FOLDER
from coterie.scripts.ranks.restore.logs import log_ends, rewind_logs
from coterie.scripts.write_watcher import WriteWatcher, unwatched

EMPTY_END = [0, hashlib.sha256().hexdigest()[:16]]


class ScriptLogs:
    """The logs of a run outside a pool. `ReplayedFiles` covers those of a queued script."""

    def __init__(self, watcher: WriteWatcher, is_main: Callable[[], bool]) -> None:
        self._watcher = watcher
        self._is_main = is_main

    def ends(self) -> dict[str, Any]:
        """Return where the main process's logs end, which belongs in a checkpoint."""
        return log_ends() if self._is_main() else {}

    def rewind(self, ends: dict[str, Any] | None) -> None:
        """Remove the lines that followed a checkpoint, or with None those of all earlier steps."""
        if not self._is_main():
            return
        kept_folder = self._watcher.files.folder / KEPT_FOLDER / time.strftime("%Y-%m-%d-%H%M%S")
        self._watcher.flush_logs()
        rewind_logs(self._first_ends() if ends is None else ends, kept_folder)
        self._watcher.seek_log_ends()

    def _first_ends(self) -> dict[str, Any]:
        """Return the ends before the run's first step. Its first attempt stores them instead."""
        files = self._watcher.files
        path = files.folder / FIRST_ENDS_FILE
        ends: dict[str, Any] = {}
        with unwatched(), suppress(OSError, ValueError):
            if path.exists():
                appended = (name for name, each in files.records.all().items() if each.is_appended)
                ends = dict.fromkeys(appended, EMPTY_END) | json.loads(path.read_text("utf-8"))
            else:
                path.parent.mkdir(parents=True, exist_ok=True)
                with atomic_write(path) as partial:
                    partial.write_text(json.dumps(log_ends()), "utf-8")
        return ends
