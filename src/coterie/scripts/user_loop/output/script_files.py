"""Guards the weights that a script saves, since several agents may write the same file.

`torch.save` and safetensors' `save_file` write files whole, and an agent that has missed epochs
does not replace the files of an agent that trained them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum, auto
from pathlib import Path
from typing import Any

import psutil

from coterie.machine.files.atomic_file import atomic_write
from coterie.scripts.file_layer import Calls, Policy, intercept


class ScriptStatus(Enum):
    """Describes whether a script's weights match the epoch that the script has reached."""

    CURRENT = auto()
    BEHIND = auto()  # it repeats epochs that others have trained, with later weights
    IDLE = auto()  # it has received the current weights without training them
    STOPPED = auto()  # its weights may be outdated


class ScriptFiles:
    """Writes the files of one script, as far as its status allows."""

    def __init__(self, get_status: Callable[[], ScriptStatus]) -> None:
        self._get_status = get_status
        self._started_at_s = psutil.Process().create_time()
        self._own_times_ns: dict[Path, int] = {}

    def write(self, target: str | os.PathLike[str], save: Callable[[Path], object]) -> None:
        """Call `save` with a temporary path, then rename that file to the target."""
        path = Path(os.path.realpath(target))  # a link stays one
        if path.exists() and not path.is_file():
            save(path)
            return
        if not self._may_write(path):
            print(f"coterie: {target} was not written, since this agent missed some training.")
            return
        with atomic_write(path) as partial:
            save(partial)
            if self._may_write(path):  # an agent that has trained may have saved meanwhile
                self._own_times_ns[path] = partial.stat().st_mtime_ns
            else:
                partial.unlink(missing_ok=True)

    def _may_write(self, path: Path) -> bool:
        status = self._get_status()
        if status is ScriptStatus.STOPPED:
            return False
        if status is ScriptStatus.CURRENT or not path.exists():
            return True
        found = path.stat()
        is_from_earlier_run = found.st_mtime < self._started_at_s
        is_own = found.st_mtime_ns == self._own_times_ns.get(path)
        return is_own or (status is ScriptStatus.IDLE and is_from_earlier_run)


_files: ContextVar[ScriptFiles] = ContextVar("files")


@contextmanager
def guard_files(get_status: Callable[[], ScriptStatus]) -> Iterator[None]:
    """Guard the files that this thread saves."""
    # The policy stays, because other threads may run scripts too. Adding it again has no effect.
    intercept(Policy.GUARD, {Calls.SAVE_WEIGHTS: _save})
    token = _files.set(ScriptFiles(get_status))
    try:
        yield
    finally:
        _files.reset(token)


def _save(save: Callable[[Any], object], file: object) -> None:
    if (files := _files.get(None)) and isinstance(file, str | os.PathLike):
        files.write(file, save)
    else:
        save(file)
