"""Tells which files a job may have left half-written, in case it has failed or was cancelled.

Python logs whether it has closed a file in order. Of other programs, it is known only when they
have last had a file open, or changed it.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from pathlib import Path

import psutil

from coterie.cluster.workspaces import tree
from coterie.cluster.workspaces.startup import sitecustomize as log
from coterie.runs.folder.written_files import timestamp_ns

LAST_NS = 3 * 10**9  # before a job's end, in which a write may have been cut off
MAX_STAMPS = 100_000


class UnfinishedFiles:
    """Follows the writes of one start of a job on this machine."""

    def __init__(self, workspace: Path) -> None:
        self._workspace = workspace
        self._begun: set[str] = set()  # by Python, and not finished
        self._finished = deque[str](maxlen=MAX_STAMPS)  # Stamps outlast a rename.
        self._open_ns: dict[str, int] = {}  # when a process was last seen to hold each file

    def see(self, kind: str, text: str) -> None:
        """Take the next record about a write from the log of the job's Python processes."""
        if kind == log.BEGUN:
            self._begun.add(text)
        else:
            num_bytes, mtime_ns, path = text.split(" ", 2)
            self._begun.discard(path)
            self._finished.append(f"{num_bytes} {mtime_ns}")

    def look(self) -> None:
        """Record the files that this process's descendants may have open for writing."""
        now_ns = timestamp_ns()
        seen = {path: at_ns for path, at_ns in self._open_ns.items() if at_ns > now_ns - LAST_NS}
        with suppress(psutil.Error):
            for process in psutil.Process().children(recursive=True):
                with suppress(psutil.Error):
                    files = (f for f in process.open_files() if getattr(f, "mode", "") != "r")
                    seen |= {each.path: now_ns for each in files}
        self._open_ns = seen

    def paths(self, ended_ns: int | None = None) -> set[str]:
        """Return the files that may be half-written.

        With `ended_ns`, this includes files that another program changed just before that time.
        """
        doubtful = {*self._open_ns}
        if ended_ns is not None:
            items = tree.scan(self._workspace).items()
            recent = (name for name, item in items if item.mtime_ns > ended_ns - LAST_NS)
            doubtful.update(str(self._workspace / name) for name in recent)
        finished = {*self._finished} if doubtful else set()
        return {
            path
            for path in doubtful | self._begun
            if (item := tree.item_at(path)) and item.kind == "file"
            if path in self._begun or f"{item.num_bytes} {item.mtime_ns}" not in finished
        }
