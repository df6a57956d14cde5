"""Decides whether a run can vouch for the files that its script has written on several machines.

A doubt about a file ends when the script writes that file again or deletes it, as it does when it
repeats the steps after a checkpoint. A doubt that remains at the end fails the run.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from coterie.cluster.transport.fetch.shared_folder import is_hidden, name_files
from coterie.runs.folder.written_files import Record, WrittenFiles, stamp_of

UNSENT = (
    "The newest version of {} has stayed on {machine}. Join from {folder} there again, and "
    "resume the run, or copy that file."
)
UNREPORTED = (
    "{machine} was lost while the script saved {}, so its part of that checkpoint may be missing. "
    "Check or delete the checkpoint."
)
STRANDED = (
    "The script has saved {} on {machine}, from where it was not sent. Copy it, and save results "
    "as new files in the project folder, outside of hidden folders and links."
)
HALF_WRITTEN = "{} is incomplete, because the script was interrupted while it wrote it. Delete it."


class _Doubt(NamedTuple):
    stamp: str
    has_folder: bool
    text: str  # The names of the files replace `{}`.


class FileDoubts:
    """The files of a project that may be missing, outdated or incomplete."""

    def __init__(self, files: WrittenFiles) -> None:
        self._files = files
        self._doubts: dict[str, _Doubt] = {}

    def add(self, names: Iterable[str], text: str, machine: str = "", folder: str = "") -> None:
        """Doubt files as they are now. `text` is one of this module's messages."""
        text = text.replace("{machine}", machine).replace("{folder}", folder)
        for name in names:
            path = self._files.project / name
            self._doubts[name] = _Doubt(stamp_of(path), os.path.isdir(path.parent), text)

    def withdraw(self, names: Iterable[str]) -> None:
        """End the doubts about files that have arrived after all."""
        for name in names:
            self._doubts.pop(name, None)

    def update(self) -> None:
        """End the doubts about the files that have been replaced or deleted."""
        for name, doubt in [*self._doubts.items()]:
            path = self._files.project / name
            is_deleted = doubt.has_folder and not os.path.isdir(path.parent)
            if is_deleted or stamp_of(path) != doubt.stamp:
                self._doubts.pop(name, None)

    def describe(self) -> list[str]:
        """Return one message for each kind of doubt that remains."""
        self.update()
        doubts = [*self._doubts.items()]
        return [
            text.replace("{}", name_files(name for name, each in doubts if each.text == text), 1)
            for text in dict.fromkeys(each.text for _, each in doubts)
        ]


def lacking_parts(recent: Iterable[Record], sent: Collection[Record]) -> list[str]:
    """Return the files of checkpoints for which a lost machine has sent no part.

    Args:
        recent: The files that were written just before the loss.
        sent: The files of that machine. Without any, its ranks save no parts.
    """
    parts = [each for each in sent if not each.is_appended]
    return [
        record.name
        for record in (recent if parts else ())
        if not any(each.interval == record.interval and each.step >= record.step for each in parts)
    ]


def unfinished_files(files: WrittenFiles, since_ns: int) -> list[str]:
    """Return the files whose writer has died or raised an exception, except those with appends."""
    return [
        name
        for name, record in files.records.all().items()
        if record.state == "unfinished" and not record.is_appended
        if record.written_ns > since_ns and not is_hidden(name)
        if files.own(name)
    ]


def is_log(path: Path) -> bool:
    """Return whether a file is empty or ends with a whole line, as an interrupted log does."""
    with suppress(OSError), path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - 256))
        end = file.read()
        return not end or (end.endswith(b"\n") and b"\0" not in end)
    return False
