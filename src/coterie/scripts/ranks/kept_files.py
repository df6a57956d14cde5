"""Keeps the earlier versions of the files that a restarted script replaces or deletes.

Each attempt has a folder, which all ranks of a machine share. A kept file is a hard link until the
script is about to change the original, so a file that stays as it is needs no space.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from urllib.parse import quote, unquote

from coterie.cluster.transport.fetch.files import extends
from coterie.machine.files.atomic_file import atomic_write, is_temporary
from coterie.runs.folder.written_files import stamp_of

KEPT_FOLDER = "earlier-files"
OUTSIDE_FOLDER = ".outside"  # has the files from outside the project, under their absolute paths
STARTING, TRAINING = ".starting", ".training"  # mark a folder whose attempt has not been settled


class KeptFiles:
    """The files that one attempt has kept in `folder`, under their paths relative to `project`."""

    def __init__(self, folder: Path, project: Path) -> None:
        self.folder = folder
        self._project = project
        self._marker = STARTING
        self.touched: set[Path] = set()  # by this process
        self._has_failed = False  # to put back a file

    def keep(self, path: Path, may_copy: bool = True, will_change: bool = False) -> None:
        """Keep the present version of a file, unless an earlier one is kept already."""
        kept = self.kept_path(path)
        kept.parent.mkdir(parents=True, exist_ok=True)
        (self.folder / self._marker).touch()
        self.touched |= {path} if may_copy else set()
        with suppress(OSError):  # It exists, or this file system has no links.
            os.link(path, kept)
        if (will_change and path.samefile(kept)) if kept.exists() else may_copy:
            changed_ns = path.stat().st_mtime_ns
            with atomic_write(kept) as partial:
                shutil.copy2(path, partial)
                if path.stat().st_mtime_ns != changed_ns:  # Another rank has kept and changed it.
                    partial.unlink()

    def put_back(self, since_s: float = 0.0, only_missing: bool = False) -> list[Path]:
        """Put back the files that were written since a Unix time, and return their paths."""
        paths = []
        for kept, path in self._pairs():
            try:
                if kept.stat().st_mtime < since_s:
                    continue
                if not path.exists():
                    path.parent.mkdir(parents=True, exist_ok=True)
                    with atomic_write(path) as partial:
                        shutil.copy2(kept, partial)
                elif only_missing:
                    continue
                elif stamp_of(path) != stamp_of(kept):
                    _overwrite(path, kept)
                paths.append(path)
            except OSError:
                self._has_failed |= kept.exists()
        return paths

    def begin_training(self) -> None:
        """Record that files which are deleted from now on must not be put back."""
        self._marker = TRAINING
        with suppress(OSError):
            (self.folder / STARTING).replace(self.folder / TRAINING)

    def prune(self) -> list[Path]:
        """Drop the kept files whose content is still in its place, and return the other paths."""
        for kept, path in self._pairs():
            with suppress(OSError):
                if path.samefile(kept) or extends(path, kept):
                    kept.unlink()
        return [path for _, path in self._pairs()]

    def drop(self, is_unwanted: Callable[[Path], bool]) -> None:
        """Drop the kept versions of the files for which a function returns True."""
        for kept, path in self._pairs():
            if is_unwanted(path):
                kept.unlink(missing_ok=True)

    def discard(self) -> None:
        """Delete all kept files, unless one could not be put back, as on a full disk."""
        if not self._has_failed:
            shutil.rmtree(self.folder, ignore_errors=True)

    def kept_path(self, path: Path) -> Path:
        """Return where a file is kept."""
        if path.is_relative_to(self._project):
            return self.folder / path.relative_to(self._project)
        return self.folder.joinpath(OUTSIDE_FOLDER, quote(path.anchor, safe=""), *path.parts[1:])

    def kept_paths(self) -> Iterator[tuple[Path, Path]]:
        """Yield the path of each kept file and of its folders, with the place where it is kept."""
        for kept, path in self._pairs():
            yield path, kept
            folders = zip(path.parents, kept.parents, strict=False)
            yield from takewhile(lambda pair: pair[0].name == pair[1].name, folders)
            if path.is_relative_to(self._project):
                yield self._project, self.folder

    def _pairs(self) -> Iterator[tuple[Path, Path]]:
        for folder, _, names in os.walk(self.folder):
            for name in sorted({*names} - {STARTING, TRAINING}):
                kept = Path(folder, name)
                if is_temporary(name):
                    continue
                first, *rest = kept.relative_to(self.folder).parts
                if first == OUTSIDE_FOLDER:
                    yield kept, Path(unquote(rest[0]), *rest[1:])
                else:
                    yield kept, self._project.joinpath(first, *rest)


def settle_kept_files(root: Path, project: Path, running: str = "") -> list[str]:
    """Tidy the folders of the attempts that have ended, and return a warning for each that stays.

    An attempt that ended before its first step gets back the files that it had deleted.
    """
    warnings = []
    for marker in [*root.glob(f"*/{STARTING}"), *root.glob(f"*/{TRAINING}")]:
        if marker.parent.name == running:
            continue
        files = KeptFiles(marker.parent, project)
        if marker.name == STARTING:
            files.put_back(only_missing=True)
        if paths := files.prune():
            largest = max(paths, key=lambda path: _size(files.kept_path(path)))
            name = largest.relative_to(project) if largest.is_relative_to(project) else largest
            others = " and other files" * (len(paths) > 1)
            warnings.append(
                f"The restarted script has replaced or deleted {name}{others}. The earlier "
                f"versions are in {files.folder}, which you can delete."
            )
        marker.unlink(missing_ok=True)
    for folder, _, _ in os.walk(root, topdown=False) if not running else ():
        with suppress(OSError):
            os.rmdir(folder)
    return warnings


def release_from_set_ups(root: Path, project: Path, deleted: Path) -> None:
    """Keep the agents that are setting up from putting back what training deletes meanwhile."""
    for marker in root.glob(f"*/*/{STARTING}"):
        KeptFiles(marker.parent, project).drop(lambda path: path.is_relative_to(deleted))


def _size(path: Path) -> int:
    with suppress(OSError):
        return path.stat().st_size
    return 0


def _overwrite(path: Path, kept: Path) -> None:
    """Overwrite a file in place instead of replacing it, because the script may hold it open."""
    with kept.open("rb") as source, path.open("r+b") as target:
        shutil.copyfileobj(source, target)
        target.truncate()
    shutil.copystat(kept, path)
