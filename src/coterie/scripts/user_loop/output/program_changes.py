"""Finds the files that a returning script's child processes change while it repeats its work.

Coterie can keep Python's file functions from changing results, but not another program.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from itertools import islice
from typing import Any

from coterie.runs.folder.written_files import WrittenFiles, folder_of, stamp_of
from coterie.scripts.file_layer import Calls, Handler, Policy, intercept
from coterie.scripts.write_watcher import is_unwatched, unwatched
from coterie.transport.fetch.shared_folder import name_files

MAX_FOLDER_ENTRIES = 1_000
CHANGED_WARNING = (
    "{names} changed or disappeared after a returning script repeated a call of another program. "
    "Check that the results there are the newest ones. Start such a program only from the main "
    "process, and not in the script's set-up."
)


def watch_programs(
    files: WrittenFiles, is_returning: Callable[[], bool], warn: Callable[[str], None]
) -> ExitStack:
    """Warn about the files that the programs of a returning script change.

    A program may continue in the background, so the files are compared again at the script's end.
    """
    remaining: dict[str, tuple[str, bool]] = {}
    is_waiting = ContextVar("is_waiting", default=False)

    def compare(before: dict[str, tuple[str, bool]]) -> None:
        with unwatched():
            names = [name for name, each in before.items() if _is_changed(files, name, *each)]
        for name in names:
            remaining.pop(name, None)
        if names:
            warn(CHANGED_WARNING.format(names=name_files(names)))

    def start_program(*_: object) -> None:
        if not (is_unwatched() or is_waiting.get()) and is_returning():
            with unwatched():
                remaining.update(_stamps(files) | remaining)

    def run_program(run: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        if is_unwatched() or not is_returning():
            return run(*args, **options)
        with unwatched():
            before = _stamps(files)
        # Libraries run programs too, and the user may edit other files until the script ends.
        remaining.update({name: each for name, each in before.items() if each[1]} | remaining)
        token = is_waiting.set(True)
        try:
            return run(*args, **options)
        finally:
            is_waiting.reset(token)
            compare(before)

    handlers: dict[Calls | str, Handler] = {
        Calls.RUN_PROGRAM: run_program,
        **dict.fromkeys(("subprocess.Popen", "os.posix_spawn"), start_program),
    }
    stack = intercept(Policy.OBSERVE, handlers)
    stack.callback(compare, remaining)
    return stack


def _stamps(files: WrittenFiles) -> dict[str, tuple[str, bool]]:
    """Return the stamps of the run's files and their neighbours, and whether each is the run's."""
    records = files.records.all()
    own = {name for name in records if files.own(name)}
    names = set(own)
    for folder in {*map(folder_of, own)}:  # The results of programs may have no record.
        with suppress(OSError), os.scandir(files.project / folder) as entries:
            found = (each for each in islice(entries, MAX_FOLDER_ENTRIES) if each.is_file())
            visible = (each.name for each in found if not each.name.startswith("."))
            names.update(f"{folder}/{name}".removeprefix("/") for name in visible)
    return {name: (stamp_of(files.project / name), name in own) for name in names}


def _is_changed(files: WrittenFiles, name: str, earlier: str, was_own: bool) -> bool:
    """Return whether a file has changed in a way that the main process does not explain."""
    stamp = stamp_of(files.project / name)
    if not earlier or stamp == earlier or files.own(name):
        return False
    if was_own:  # The main process drops the record of a file that it deletes.
        return files.records.get(name) is not None
    # A file that only grows may be the log of a terminal.
    return not stamp or int(stamp.split()[0]) <= int(earlier.split()[0])
