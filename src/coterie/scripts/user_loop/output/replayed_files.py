"""Keeps the files of a queued script as they were at the checkpoint from which it continues."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from coterie.runs.folder.written_files import timestamp_ns
from coterie.scripts.ranks.kept_files import KEPT_FOLDER, KeptFiles
from coterie.scripts.ranks.restore.logs import log_ends, rewind_logs
from coterie.scripts.ranks.restore.quiet import QuietScript
from coterie.scripts.write_watcher import WriteWatcher, is_unwatched, unwatched


class ReplayedFiles:
    """Discards a resumed script's changes to its earlier files until `end_replay`."""

    def __init__(
        self, watcher: WriteWatcher, is_main: Callable[[], bool], is_resumed: bool
    ) -> None:
        self._files = watcher.files
        self._is_main = is_main
        self.saved: dict[str, Any] = {}
        self._earlier = self._names()
        self._quiet = None
        if is_resumed:
            self._quiet = QuietScript(lambda p: not is_unwatched() and bool(watcher.name_of(p)))
            self._quiet.protect_files()

    def _names(self) -> list[str]:
        with unwatched():
            return list(filter(self._files.own, self._files.records.all()))

    def state_dict(self) -> dict[str, Any]:
        """Return which files the script has written, and where its logs end."""
        if self._quiet is not None:
            return self.saved
        if not self._is_main():
            return {}
        return {"names": self._names(), "log_ends": log_ends(), "time_ns": timestamp_ns()}

    def end_replay(self) -> None:
        """Let the script write again, and set aside what it had added after the checkpoint."""
        if (quiet := self._quiet) is None:
            return
        self._quiet = None
        files = self._files
        folder = files.folder / KEPT_FOLDER / time.strftime("%Y-%m-%d-%H%M%S")
        saved = self.saved if self._is_main() else {}
        rewind_logs(saved.get("log_ends", {}), folder)
        quiet.close()
        for name in {*self._earlier} - {*saved.get("names", self._earlier)}:
            # An older file may only have been missing on the machine that saved the checkpoint.
            if (record := files.own(name)) and record.written_ns > saved["time_ns"]:
                KeptFiles(folder, files.project).keep(files.project / name)
                (files.project / name).unlink()
