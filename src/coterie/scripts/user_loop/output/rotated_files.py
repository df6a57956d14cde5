"""Keeps the files that a script deletes for as long as the run may return to a step that had them.

A script that keeps only its newest checkpoint would otherwise lack the one that its restored
variables name.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from coterie.runs.folder.written_files import ROTATED_FOLDER, WrittenFiles, new_record, stamp_of
from coterie.scripts.files.write_watcher import unwatched
from coterie.scripts.ranks.kept_files import KeptFiles


class RotatedFiles:
    """Hard links to the deleted files of the newest checkpoint, and of one that is being saved."""

    def __init__(self, files: WrittenFiles) -> None:
        self._files = files
        self._kept = KeptFiles(files.folder / ROTATED_FOLDER, files.project)
        self._paths: dict[int, set[Path]] = {}  # by the round of their checkpoint

    def note_checkpoint(self, round_number: int, oldest_round: int, names: Iterable[str]) -> None:
        """Note a checkpoint's files, and release those of the checkpoints before `oldest_round`."""
        self._paths = {n: paths for n, paths in self._paths.items() if n >= oldest_round}
        self._paths[round_number] = {self._files.project / name for name in names}
        with unwatched(), suppress(OSError):
            self._kept.drop(lambda path: path.exists() or not self._is_needed(path))

    def keep(self, paths: Iterable[Path]) -> None:
        """Keep the needed ones of some files that are about to be deleted."""
        for path in filter(self._is_needed, paths):
            self._kept.keep(path, may_copy=False)

    def put_back(self, round_number: int, names: Collection[str]) -> None:
        """Put back the deleted files of the checkpoint from which the script continues."""
        files = self._files
        for name in names:
            path = files.project / name
            with unwatched(), suppress(OSError):
                if not os.path.lexists(path) and (kept := self._kept.kept_path(path)).is_file():
                    files.receive_result(name, is_result=True)
                    path.parent.mkdir(parents=True, exist_ok=True)
                    os.link(kept, path)
                    files.records.put(new_record(name, "finished", stamp_of(path)))
        self.note_checkpoint(round_number, round_number, names)

    def _is_needed(self, path: Path) -> bool:
        return any(path in paths for paths in self._paths.values())
