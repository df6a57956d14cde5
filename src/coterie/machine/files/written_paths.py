"""Tells one process which paths another one and all its descendants write, in any language.

Linux holds each such system call until the listener has seen it, through a seccomp filter that
needs no privileges. Calls that only read do not wait. Linux allows such a filter only if the
processes give up gaining privileges, so a machine whose jobs need `sudo` can turn it off.
"""

from __future__ import annotations

import ctypes
import os
import platform
import re
import secrets
import select
import socket
import struct
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple


class _Call(NamedTuple):
    """The positions of a system call's arguments."""

    path: int
    folder: int | None = None
    flags: int | None = None


class _Processor(NamedTuple):
    architecture: int
    seccomp: int
    calls: dict[int, _Call]


OBSERVE_VARIABLE = "COTERIE_OBSERVE_WRITES"
_OPEN_AT = _Call(1, 0, 2)
_RENAME_AT = _LINK_AT = _Call(3, 2)
_SYMLINK_AT = _Call(2, 1)
_PROCESSORS = {
    "x86_64": _Processor(
        0xC000003E,
        317,
        {2: _Call(0, None, 1), 85: _Call(0), 82: _Call(1), 86: _Call(1), 88: _Call(1)}
        | {257: _OPEN_AT, 264: _RENAME_AT, 316: _RENAME_AT, 265: _LINK_AT, 266: _SYMLINK_AT},
    ),
    "aarch64": _Processor(
        0xC00000B7,
        277,
        {56: _OPEN_AT, 38: _RENAME_AT, 276: _RENAME_AT, 37: _LINK_AT, 36: _SYMLINK_AT},
    ),
}
_LOAD, _IF_EQUAL, _IF_ANY_BIT, _RETURN = 0x20, 0x15, 0x45, 0x06
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_SET_FILTER = 1
_KEEP_SPECULATION, _NEW_LISTENER, _WAIT_KILLABLE = 4, 8, 32
_NO_NEW_PRIVILEGES = 38
_RECEIVE, _RESPOND = 0xC0502100, 0xC0182101
_CONTINUE = 1
_NOTIFICATION = struct.Struct("=QI20x6Q")
_CALL_OFFSET_BYTES = 16
_WORKING_FOLDER = -100
_MAX_PATH_BYTES = 4096
# It gets an absolute path, or "" if that is hidden, and flags as those of `os.open`.
OnWrite = Callable[[str, int], object]


def _processor() -> _Processor | None:
    if sys.platform != "linux" or sys.maxsize < 2**32:
        return None
    release = [*map(int, re.findall(r"\d+", platform.release())[:2])]
    return _PROCESSORS.get(platform.machine()) if release >= [5, 8] else None


@contextmanager
def listen_for_writes(on_write: OnWrite) -> Iterator[str]:
    """Yield the address for `report_writes`, or "" if this system cannot report them."""
    if (processor := _processor()) is None or os.environ.get(OBSERVE_VARIABLE) == "off":
        yield ""
        return
    address = f"coterie-{secrets.token_hex(8)}"
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(f"\0{address}")
        server.listen()
        threading.Thread(target=_accept, args=(server, processor, on_write), daemon=True).start()
        try:
            yield address
        finally:
            server.shutdown(socket.SHUT_RDWR)


def report_writes(address: str) -> bool:
    """Report the writes of this thread and of all that it starts, and return whether that works."""
    if not address or (processor := _processor()) is None:
        return False
    with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.connect(f"\0{address}")
        if (listener := _install_filter(processor)) >= 0:
            try:
                socket.send_fds(connection, [b"+"], [listener])
            finally:
                os.close(listener)
            return True
    return False


def _install_filter(processor: _Processor) -> int:
    writing = os.O_WRONLY | os.O_RDWR | os.O_CREAT
    allow, notify = (_RETURN, 0, 0, _ALLOW), (_RETURN, 0, 0, _NOTIFY)
    steps = [(_LOAD, 0, 0, 4), (_IF_EQUAL, 1, 0, processor.architecture), allow, (_LOAD, 0, 0, 0)]
    for number, call in processor.calls.items():
        body = [notify]
        if call.flags is not None:
            body = [(_LOAD, 0, 0, 16 + 8 * call.flags), (_IF_ANY_BIT, 0, 1, writing), notify, allow]
        steps += [(_IF_EQUAL, 0, len(body), number), *body]
    steps.append(allow)
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    library = ctypes.CDLL(None)
    for is_privileged in (True, False):
        if not is_privileged:
            library.prctl(*map(ctypes.c_ulong, (_NO_NEW_PRIVILEGES, 1, 0, 0, 0)))
        for newer_flags in (_WAIT_KILLABLE, 0):
            flags = _KEEP_SPECULATION | _NEW_LISTENER | newer_flags
            numbers = map(ctypes.c_long, (processor.seccomp, _SET_FILTER, flags))
            if (listener := library.syscall(*numbers, program)) >= 0:
                return int(listener)
    return -1


def _accept(server: socket.socket, processor: _Processor, on_write: OnWrite) -> None:
    with suppress(OSError):  # The server has been closed.
        while True:
            with server.accept()[0] as connection:
                peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
                if struct.unpack("iII", peer)[1] != os.geteuid():
                    continue
                for listener in socket.recv_fds(connection, 1, 1, socket.MSG_CMSG_CLOEXEC)[1]:
                    arguments = (listener, processor, on_write)
                    threading.Thread(target=_serve, args=arguments, daemon=True).start()


def _serve(listener: int, processor: _Processor, on_write: OnWrite) -> None:
    """Let each call continue, until no process has the filter any longer."""
    import fcntl

    poll = select.poll()
    poll.register(listener, select.POLLIN)
    while poll.poll()[0][1] & select.POLLIN:
        with suppress(OSError):  # The caller has just been interrupted.
            data = fcntl.ioctl(listener, _RECEIVE, bytes(_NOTIFICATION.size))
            id, pid, *arguments = _NOTIFICATION.unpack(data)
            call = processor.calls[struct.unpack_from("i", data, _CALL_OFFSET_BYTES)[0]]
            flags = os.O_WRONLY | os.O_TRUNC if call.flags is None else arguments[call.flags]
            try:
                on_write(_path_of(pid, call, arguments), flags)
            except PermissionError:  # Some systems hide the memory of a daemon.
                on_write("", flags)
            except (ValueError, OverflowError):
                continue  # The call has no valid path, and fails.
            finally:
                fcntl.ioctl(listener, _RESPOND, struct.pack("QqiI", id, 0, 0, _CONTINUE))
    os.close(listener)


def _path_of(pid: int, call: _Call, arguments: list[int]) -> str:
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        data = os.pread(memory.fileno(), _MAX_PATH_BYTES, arguments[call.path])
    path = os.fsdecode(data.partition(b"\0")[0])
    if not os.path.isabs(path):
        folder = (
            _WORKING_FOLDER if call.folder is None else ctypes.c_int(arguments[call.folder]).value
        )
        base = "cwd" if folder == _WORKING_FOLDER else f"fd/{folder}"
        path = os.path.join(os.readlink(f"/proc/{pid}/{base}"), path)
    return os.path.normpath(path)
