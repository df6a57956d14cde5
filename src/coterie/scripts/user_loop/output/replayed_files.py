"""Keeps the files of a queued script as they were at the checkpoint from which it continues."""

from __future__ import annotations

import atexit
import errno
import mmap
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from os import symlink  # While a script catches up, `os.symlink` would mark the folder as new.
from typing import Any

from coterie.machine.files.open_files import flush_open_files
from coterie.runs.folder.written_files import new_record
from coterie.scripts.files.file_layer import Calls, Policy, intercept
from coterie.scripts.files.write_watcher import WriteWatcher, is_unwatched, unwatched
from coterie.scripts.ranks.restore.logs import rewind_logs
from coterie.scripts.ranks.restore.quiet import QuietScript
from coterie.scripts.user_loop.output.restarted_files import (
    file_state,
    new_kept_folder,
    newer_files,
    own_names,
    set_aside,
)


class ReplayedFiles:
    """Discards a resumed script's changes to its earlier files until `end_replay`."""

    def __init__(
        self, watcher: WriteWatcher, is_main: Callable[[], bool], is_resumed: bool
    ) -> None:
        self._files = watcher.files
        self.is_main = is_main
        self._name_of = watcher.name_of
        self.folders: dict[str, list[str]] = {}  # that this set-up has created, by call and parent
        self.first_folders: dict[str, list[str]] = {}
        self.place: Callable[[], str] = str  # names the running call of the script
        self.links: list[str] = []
        self.end_set_up = intercept(Policy.OBSERVE, {Calls.MAKE_FOLDER: self._mkdir}).close
        atexit.register(self._remove_links)
        self.saved: dict[str, Any] = {}
        self._earlier = own_names(self._files)
        self._quiet = None
        if is_resumed:
            self._quiet = QuietScript(lambda path: bool(watcher.name_of(path)))
            self._quiet.protect_files()

    def _mkdir(self, make: Any, path: Any, *args: Any, **options: Any) -> None:
        """Link to the folder that the same call has created there in the first set-up."""
        name = "" if is_unwatched() else self._name_of(os.fsdecode(os.path.realpath(path)))
        key = name and f"{self.place()} {os.path.dirname(name)}"
        is_new = not os.path.lexists(path)
        if len(earlier := self.first_folders.get(key, [])) == 1 and name not in earlier:
            if not is_new:  # The script may be looking for a free name.
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
            with unwatched(), suppress(OSError):  # Windows may not allow links.
                (target := self._files.project / earlier[0]).mkdir(exist_ok=True)
                symlink(target.name, os.path.abspath(path), target_is_directory=True)
                self.links.append(name)
                return
        make(path, *args, **options)
        if name and is_new:
            self.folders.setdefault(key, []).append(name)

    def _remove_links(self) -> None:
        """Remove the links, except those that the paths in the script's files need."""
        files = self._files
        if not self.is_main():  # The main process may still need them when another agent ends.
            return
        for name in self.links:
            if not (path := files.project / name).is_symlink():
                continue
            flush_open_files()
            with unwatched():
                if any(_mentions(each, path.name) for each in files.paths()):
                    target = self._name_of(os.path.realpath(path))
                    files.records.put(new_record(name, "link", target=target))
                    continue
            sys.audit("coterie.remove_link", path)  # A queued job also searches compressed files.
            path.unlink()

    def state_dict(self) -> dict[str, Any]:
        """Return which files the script has written, and where its logs end."""
        if self._quiet is not None:
            return self.saved
        if not self.is_main():
            return {}
        return file_state(self._files)

    def end_replay(self) -> None:
        """Let the script write again, and set aside its newer files."""
        if (quiet := self._quiet) is None:
            return
        self._quiet = None
        files = self._files
        folder = new_kept_folder(files)
        saved = self.saved if self.is_main() else {}
        rewind_logs(saved.get("log_ends", {}), folder)
        quiet.close()
        set_aside(files, newer_files(files, self._earlier, saved), folder)


def _mentions(path: str, word: str) -> bool:
    with (
        suppress(OSError, ValueError),  # An empty file cannot be mapped.
        open(path, "rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data,
    ):
        return data.find(os.fsencode(word)) >= 0
    return False
