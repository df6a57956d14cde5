"""Guards the weights that a script saves, since several agents may write the same file.

`torch.save` and safetensors' `save_file` write files whole, and an agent that has missed epochs
does not replace the files of an agent that trained them.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum, auto
from pathlib import Path
from typing import Any

import psutil
import safetensors.torch
import torch

from coterie.machine.atomic_file import atomic_write
from coterie.scripts.write_watcher import writing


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
            with writing(partial):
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
_torch_save = torch.save
_save_file = safetensors.torch.save_file


@contextmanager
def guard_files(get_status: Callable[[], ScriptStatus]) -> Iterator[None]:
    """Guard the files that this thread saves."""
    torch.save = _guarded_torch_save
    safetensors.torch.save_file = _guarded_save_file
    token = _files.set(ScriptFiles(get_status))
    try:
        yield
    finally:
        _files.reset(token)


@functools.wraps(_torch_save)
def _guarded_torch_save(obj: object, f: Any, *args: Any, **options: Any) -> None:
    files = _files.get(None)
    if files is None or not isinstance(f, str | os.PathLike):
        with writing(f):
            _torch_save(obj, f, *args, **options)
    else:
        files.write(f, lambda path: _torch_save(obj, path, *args, **options))


@functools.wraps(_save_file)
def _guarded_save_file(tensors: Any, filename: Any, *args: Any, **options: Any) -> None:
    if (files := _files.get(None)) is None:
        _save_file(tensors, filename, *args, **options)
    else:
        files.write(filename, lambda path: _save_file(tensors, path, *args, **options))
