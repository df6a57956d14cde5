"""The calls of Windows that stand in for signals, sessions, `flock`, `select` and links."""

from __future__ import annotations

import ctypes
import functools
import importlib
import os
import struct
import subprocess
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

EVENT_MODIFY_STATE = 0x2
INFINITE = 0xFFFF_FFFF
LOCKFILE_FAIL_IMMEDIATELY, LOCKFILE_EXCLUSIVE_LOCK = 0x1, 0x2
ERROR_LOCK_VIOLATION = 33
GENERIC_READ = 0x8000_0000
FILE_SHARE_ALL = 0x7  # reading, writing and deleting
OPEN_EXISTING = 3
O_NOINHERIT = 0x80
INVALID_HANDLE = ctypes.c_void_p(-1).value
# Nobody can read a locked byte, so the locks lie beyond the content of their files.
LOCK_OFFSET_BYTES = 1 << 30
CURRENT_PROCESS = -1
JOB_OBJECT_BASIC_PROCESS_ID_LIST = 3
MAX_JOB_PROCESSES = 4096
LONG_PATH_PREFIX = "\\\\?\\"
LONG_SHARE_PREFIX = "\\\\?\\UNC\\"


class _Overlapped(ctypes.Structure):
    _fields_ = (
        ("status", ctypes.c_void_p),
        ("num_bytes", ctypes.c_void_p),
        ("offset", ctypes.c_uint64),
        ("event", ctypes.c_void_p),
    )


@functools.cache
def _kernel() -> Any:
    kernel = ctypes.WinDLL("kernel32", use_last_error=True)  # type: ignore[attr-defined]
    kernel.CreateEventW.restype = kernel.OpenEventW.restype = ctypes.c_void_p
    kernel.CreateFileW.restype = kernel.CreateJobObjectW.restype = ctypes.c_void_p
    return kernel


class JobObject:
    """A named set of processes that all their descendants join, and that none can leave.

    Its name exists only while some process has an instance of this class.
    """

    def __init__(self, name: str) -> None:
        self._handle = ctypes.c_void_p(_kernel().CreateJobObjectW(None, name))
        if self._handle:
            weakref.finalize(self, _kernel().CloseHandle, self._handle)

    def enter(self) -> None:
        """Add this process."""
        _kernel().AssignProcessToJobObject(self._handle, ctypes.c_void_p(CURRENT_PROCESS))

    def pids(self) -> set[int]:
        """Return the IDs of the processes."""
        if not self._handle:  # Without one, Windows would list the job of this process.
            return set()
        ids = ctypes.create_string_buffer(struct.calcsize(f"II{MAX_JOB_PROCESSES}N"))
        kind = JOB_OBJECT_BASIC_PROCESS_ID_LIST
        _kernel().QueryInformationJobObject(self._handle, kind, ids, len(ids), None)
        _, num_listed = struct.unpack_from("II", ids)
        return set(struct.unpack_from(f"II{num_listed}N", ids)[2:])


def watch_event(name: str, on_set: Callable[[], object]) -> None:
    """Create a named event, and call a function in a thread whenever a process sets it."""
    event = ctypes.c_void_p(_kernel().CreateEventW(None, False, False, name))

    def watch() -> None:
        while _kernel().WaitForSingleObject(event, ctypes.c_uint32(INFINITE)) == 0:
            on_set()

    threading.Thread(target=watch, daemon=True).start()


def set_event(name: str) -> bool:
    """Set a named event, and return whether it exists."""
    event = ctypes.c_void_p(_kernel().OpenEventW(EVENT_MODIFY_STATE, False, name))
    if event:
        _kernel().SetEvent(event)
        _kernel().CloseHandle(event)
    return bool(event)


def lock_byte(descriptor: int, number: int, is_shared: bool, waits: bool) -> bool:
    """Lock a byte of a file. Return False only if another descriptor holds its lock."""
    flags = LOCKFILE_EXCLUSIVE_LOCK * (not is_shared) | LOCKFILE_FAIL_IMMEDIATELY * (not waits)
    if _kernel().LockFileEx(_handle(descriptor), flags, 0, 1, 0, _place(number)):
        return True
    return bool(ctypes.get_last_error() != ERROR_LOCK_VIOLATION)  # type: ignore[attr-defined]


def unlock_byte(descriptor: int, number: int) -> None:
    """Release the lock of a byte."""
    _kernel().UnlockFileEx(_handle(descriptor), 0, 1, 0, _place(number))


def open_shared(path: str | Path) -> int:
    """Return a descriptor for reading, beside which others may write, rename or delete the file."""
    access = ctypes.c_uint32(GENERIC_READ)
    handle = _kernel().CreateFileW(str(path), access, FILE_SHARE_ALL, None, OPEN_EXISTING, 0, None)
    if handle == INVALID_HANDLE:
        error = ctypes.WinError(ctypes.get_last_error())  # type: ignore[attr-defined]
        error.filename = str(path)
        raise error
    return int(importlib.import_module("msvcrt").open_osfhandle(handle, os.O_RDONLY | O_NOINHERIT))


def has_data(descriptor: int) -> bool:
    """Return whether a pipe contains data."""
    num_bytes = ctypes.c_uint32()
    _kernel().PeekNamedPipe(_handle(descriptor), None, 0, None, ctypes.pointer(num_bytes), None)
    return num_bytes.value > 0


def make_junction(folder: Path, link: Path) -> None:
    """Link to a folder, which needs no privilege. Raise OSError if that fails."""
    # In variables, the paths stay text even if they contain % or &.
    variables = {**os.environ, "COTERIE_LINK": str(link), "COTERIE_FOLDER": str(folder)}
    command = 'cmd /d /v:off /c mklink /J "%COTERIE_LINK%" "%COTERIE_FOLDER%"'
    if subprocess.run(command, env=variables, capture_output=True).returncode:
        raise OSError(
            f"Windows cannot create a junction to {folder}. Keep the project and its runs on a "
            "local NTFS drive, or turn on Developer Mode in the settings of Windows."
        )


def plain_path(path: str) -> str:
    r"""Remove the prefix for long paths, with which Windows reports the target of a link.

    >>> print(plain_path(r"\\?\C:\data"), plain_path(r"\\?\UNC\server\share"))
    C:\data \\server\share
    """
    if path.startswith(LONG_SHARE_PREFIX):
        return "\\\\" + path.removeprefix(LONG_SHARE_PREFIX)
    return path.removeprefix(LONG_PATH_PREFIX)


def _handle(descriptor: int) -> ctypes.c_void_p:
    return ctypes.c_void_p(importlib.import_module("msvcrt").get_osfhandle(descriptor))


def _place(number: int) -> Any:
    return ctypes.pointer(_Overlapped(offset=LOCK_OFFSET_BYTES + number))
