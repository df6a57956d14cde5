"""Reports the paths that a tree of processes writes and reads, in any programming language.

A seccomp filter holds each such system call until a listener has seen it. Without root, Linux
allows the filter only if the processes give up gaining privileges, so a machine whose jobs need
`sudo` can turn it off.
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
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import Literal, NamedTuple

from coterie.machine.files.own_status import OWN_CALL_DESCRIPTOR
from coterie.machine.files.withdrawn_calls import HarmlessCauses

Read = Literal["open", "check", "list", "connect"]
# To enter a folder is to open it without reading it yet. To move is to be the source of a rename.
Use = Read | Literal["enter", "move", "write"]


class _Call(NamedTuple):
    """Describes a system call. `path`, `folder` and `flags` are positions of its arguments."""

    path: int | None
    folder: int | None = None
    flags: int | None = None
    read: Read | None = None  # is set if the call never writes
    skipped_flags: int = 0
    has_flags_in_memory: bool = False
    source: _Call | None = None  # of a rename


class _Access(NamedTuple):
    path: str  # is absolute, or "" if it is hidden
    use: Use
    flags: int = 0


class _Processor(NamedTuple):
    architecture: int
    seccomp: int
    sigaction: int
    kill: int
    calls: dict[int, _Call]
    calls_32: tuple[int, ...]  # with which 32-bit programs use paths, which are not reported


OBSERVE_VARIABLE = "COTERIE_OBSERVE_WRITES"
_OPEN_AT = _Call(1, 0, 2)
_RENAME = _Call(1, source=_Call(0))
_RENAME_AT = _Call(3, 2, source=_Call(1, 0))
_LINK_AT = _Call(3, 2)
_SYMLINK_AT = _Call(2, 1)
_EXECUTE = _Call(0, read="open")
_CHECK = _Call(0, read="check")
_CHECK_AT = _Call(1, 0, read="check")
_LIST = _Call(None, 0, read="list")
_CONNECT = _Call(1, read="connect")
_REMOVE_FOLDER, _EMPTY_PATH = 0x200, 0x1000
_STAT_AT = _Call(1, 0, 3, "check", _EMPTY_PATH)
_UNLINK_AT = _Call(1, 0, 2, "check", _REMOVE_FOLDER)
_OPEN_AT_2 = _Call(1, 0, 2, has_flags_in_memory=True)
_CREATE_RING = _Call(None)  # With io_uring, a program can use files without further calls.
_STATX = _Call(1, 0, 2, "check", _EMPTY_PATH)
_COMMON_CALLS_32 = (5, 8, 9, 10, 33, 38, 83, 195, 196, 425, 437, 439)
_PROCESSORS = {
    "x86_64": _Processor(
        0xC000003E,
        317,
        13,
        62,
        {2: _Call(0, None, 1), 85: _Call(0), 82: _RENAME, 86: _Call(1), 88: _Call(1)}
        | {257: _OPEN_AT, 264: _RENAME_AT, 316: _RENAME_AT, 265: _LINK_AT, 266: _SYMLINK_AT}
        | {4: _CHECK, 21: _CHECK, 80: _CHECK, 269: _CHECK_AT, 439: _CHECK_AT}
        | {59: _EXECUTE, 217: _LIST, 262: _STAT_AT, 332: _STATX, 42: _CONNECT}
        | {6: _CHECK, 87: _CHECK, 89: _CHECK, 263: _UNLINK_AT, 267: _CHECK_AT}
        | {425: _CREATE_RING, 437: _OPEN_AT_2},
        (*_COMMON_CALLS_32, *range(295, 308), 353, 383),
    ),
    "aarch64": _Processor(
        0xC00000B7,
        277,
        134,
        129,
        {56: _OPEN_AT, 38: _RENAME_AT, 276: _RENAME_AT, 37: _LINK_AT, 36: _SYMLINK_AT}
        | {49: _CHECK, 48: _CHECK_AT, 439: _CHECK_AT}
        | {221: _EXECUTE, 61: _LIST, 79: _STAT_AT, 291: _STATX, 203: _CONNECT}
        | {35: _UNLINK_AT, 78: _CHECK_AT, 425: _CREATE_RING, 437: _OPEN_AT_2},
        (*_COMMON_CALLS_32, *range(322, 335), 382, 397),
    ),
}
_LOAD, _IF_EQUAL, _IF_ANY_BIT, _RETURN = 0x20, 0x15, 0x45, 0x06
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_SET_FILTER = 1
_KEEP_SPECULATION, _NEW_LISTENER, _WAIT_KILLABLE = 4, 8, 32
_NO_NEW_PRIVILEGES = 38
_RECEIVE, _RESPOND = 0xC0502100, 0xC0182101
_CONTINUE = 1
_SET_FLAGS, _WAKE_ON_SAME_CORE = 0x40082104, 1
_IS_VALID = 0x40082102
_RESTART = 0x10000000
_SIGILL, _SIGKILL, _SIGCHLD, _SIGSTOP, _LAST_SIGNAL = 4, 9, 17, 19, 64
_TIMERS = (14, 26, 27)  # SIGALRM, SIGVTALRM and SIGPROF
_SIGNALS = (_SIGILL, _SIGCHLD, *_TIMERS, 10, 12, 29)  # The last are SIGUSR1, SIGUSR2 and SIGIO.
# Most programs handle some of the other signals, so those count only once they are sent.
_SENT_SIGNALS = sorted({*range(1, _LAST_SIGNAL + 1)} - {*_SIGNALS, _SIGKILL, _SIGSTOP})
_DELIVERY_S = 2.0  # within which a sent signal arrives
_WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_NO_CONTENT = getattr(os, "O_DIRECTORY", 0) | getattr(os, "O_PATH", 0)
_NOTIFICATION = struct.Struct("=QI20x6Q")
_CALL_OFFSET_BYTES = 16
_WORKING_FOLDER = -100
_MAX_PATH_BYTES = 4096
_HIDDEN = _Access("", "write")
# It gets an absolute path, or "" if that is hidden, and flags as those of `os.open`.
OnWrite = Callable[[str, int], object]
OnRead = Callable[[str, Read, int], object]  # The last argument is the ID of the process.
# It may return a function for which the call must wait. If that fails, the caller is killed.
Hold = Callable[[str, Use, int], Callable[[], object] | None]


class _Listeners(NamedTuple):
    on_write: OnWrite
    on_read: OnRead
    on_interrupt: Callable[[], object]
    is_signalled: Callable[[], bool]
    hold: Hold | None


def _processor() -> _Processor | None:
    if sys.platform != "linux" or sys.maxsize < 2**32:
        return None
    release = [*map(int, re.findall(r"\d+", platform.release())[:2])]
    # Before 5.19, a signal could let a caller continue while the listener changes its memory.
    return _PROCESSORS.get(platform.machine()) if release >= [5, 19] else None


@contextmanager
def listen_for_writes(
    on_write: OnWrite,
    on_read: OnRead,
    on_interrupt: Callable[[], object] = lambda: None,
    is_signalled: Callable[[], bool] = lambda: False,
    hold: Hold | None = None,
) -> Iterator[str]:
    """Yield the address for `report_writes`, or "" if this system cannot report them.

    `on_interrupt` is called if a signal may have made a waiting call fail. `is_signalled` returns
    whether a process without the filter has sent one. `hold` sees each path before the others do.
    """
    if (processor := _processor()) is None or os.environ.get(OBSERVE_VARIABLE) == "off":
        yield ""
        return
    address = f"coterie-{secrets.token_hex(8)}"
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(f"\0{address}")
        server.listen()
        listeners = _Listeners(on_write, on_read, on_interrupt, is_signalled, hold)
        serve = partial(_serve, processor, listeners)
        threading.Thread(target=_accept, args=(server, serve), daemon=True).start()
        try:
            yield address
        finally:
            server.shutdown(socket.SHUT_RDWR)


def can_report_writes() -> bool:
    """Return whether a process that this thread starts could install the filter."""
    return (processor := _processor()) is not None and _works_without_privileges(processor)


def report_writes(address: str, has_reads: bool) -> bool:
    """Install the filter for this thread and all that it starts, and return whether that works."""
    if not address or (processor := _processor()) is None:
        return False
    with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.connect(f"\0{address}")
        if (listener := _install_filter(processor, has_reads)) >= 0:
            try:
                # `send_fds` may import a module, and nobody would let that read continue yet.
                rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", listener))
                connection.sendmsg([b"+"], [rights])
            finally:
                os.close(listener)
            return True
    return False


def _install_filter(processor: _Processor, has_reads: bool) -> int:
    allow, notify = (_RETURN, 0, 0, _ALLOW), (_RETURN, 0, 0, _NOTIFY)
    body = [(_LOAD, 0, 0, 0)]
    for number in processor.calls_32:
        body += [(_IF_EQUAL, 0, 1, number), notify]
    steps = [(_LOAD, 0, 0, 4), (_IF_EQUAL, len(body) + 1, 0, processor.architecture), *body, allow]
    steps.append((_LOAD, 0, 0, 0))
    for number, call in processor.calls.items():
        if call.read and not has_reads:
            continue
        body = [notify]
        if call.flags is not None and not call.has_flags_in_memory:
            load = (_LOAD, 0, 0, 16 + 8 * call.flags)
            if call.read:
                body = [load, (_IF_ANY_BIT, 0, 1, call.skipped_flags), allow, notify]
            elif not has_reads:
                body = [load, (_IF_ANY_BIT, 0, 1, _WRITING), notify, allow]
        if call == _STAT_AT:  # The scan at a barrier makes this call for every file.
            body = [(_LOAD, 0, 0, 16), (_IF_EQUAL, 0, 1, OWN_CALL_DESCRIPTOR), allow, *body]
        steps += [(_IF_EQUAL, 0, len(body), number), *body]
    for number, position, signals in (
        (processor.sigaction, 0, _SIGNALS),
        (processor.kill, 1, _SENT_SIGNALS),
    ):
        body = [(_LOAD, 0, 0, 16 + 8 * position)]
        for signal in signals:
            body += [(_IF_EQUAL, 0, 1, signal), notify]
        steps += [(_IF_EQUAL, 0, len(body) + 1, number), *body, allow]
    steps.append(allow)
    listener = _set_filter(processor, steps)
    if listener < 0 and _works_without_privileges(processor):
        listener = _set_filter(processor, steps, drops_privileges=True)
    return listener


def _set_filter(
    processor: _Processor, steps: Sequence[tuple[int, ...]], drops_privileges: bool = False
) -> int:
    """Give this thread a filter, and return its listener, or -1."""
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    library = ctypes.CDLL(None)
    if drops_privileges:
        library.prctl(*map(ctypes.c_ulong, (_NO_NEW_PRIVILEGES, 1, 0, 0, 0)))
    flags = _KEEP_SPECULATION | _NEW_LISTENER | _WAIT_KILLABLE
    numbers = map(ctypes.c_long, (processor.seccomp, _SET_FILTER, flags))
    return int(library.syscall(*numbers, program))


def _works_without_privileges(processor: _Processor) -> bool:
    """Try a filter in another thread, because giving up `sudo` cannot be undone.

    WSL2 may already have the only listener that Linux allows. A user other than root learns that
    only after giving up privileges.
    """
    with ThreadPoolExecutor(1) as thread:
        listener = thread.submit(_set_filter, processor, [(_RETURN, 0, 0, _ALLOW)], True).result()
    if listener >= 0:
        os.close(listener)
    return listener >= 0


def _accept(server: socket.socket, serve: Callable[[int], None]) -> None:
    with suppress(OSError):  # The server has been closed.
        while True:
            with server.accept()[0] as connection:
                peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
                if struct.unpack("iII", peer)[1] != os.geteuid():
                    continue
                for listener in socket.recv_fds(connection, 1, 1, socket.MSG_CMSG_CLOEXEC)[1]:
                    threading.Thread(target=serve, args=(listener,), daemon=True).start()


def _serve(processor: _Processor, listeners: _Listeners, listener: int) -> None:
    """Report each call and let it continue, until no process has the filter any longer."""
    import fcntl

    with suppress(OSError):  # This needs Linux 6.6.
        fcntl.ioctl(listener, _SET_FLAGS, _WAKE_ON_SAME_CORE)
    poll = select.poll()
    poll.register(listener, select.POLLIN)
    harmless = HarmlessCauses()
    handlers = _SignalHandlers(listener, harmless)
    next_id = None
    last_call_s = 0.0
    while poll.poll()[0][1] & select.POLLIN:
        with suppress(OSError):  # The caller has just been interrupted.
            data = fcntl.ioctl(listener, _RECEIVE, bytes(_NOTIFICATION.size))
            id, pid, *arguments = _NOTIFICATION.unpack(data)
            now_s = time.monotonic()
            harmless.see_call(pid, now_s)
            # IDs are consecutive, so a gap is a call that was withdrawn before its response.
            if next_id not in (None, id) and (
                handlers.may_interrupt(last_call_s)
                or listeners.is_signalled()
                or not harmless.has_any(now_s)
            ):
                listeners.on_interrupt()
            last_call_s = now_s
            number, architecture = struct.unpack_from("iI", data, _CALL_OFFSET_BYTES)
            accesses = []
            try:
                if architecture != processor.architecture:
                    accesses = [_HIDDEN]
                elif number == processor.sigaction:
                    handlers.see(id, pid, *arguments[:2])
                elif number == processor.kill:
                    handlers.see_sent(*(ctypes.c_int(each).value for each in arguments[:2]))
                else:
                    accesses = _accesses(pid, processor.calls[number], arguments)
            except PermissionError:  # Some systems hide the memory of a daemon.
                accesses = [_HIDDEN]
            except OSError, ValueError, OverflowError:
                accesses = []  # The call has no valid path, and fails.
            _WaitingCall(id, pid, accesses, listeners).answer(listener)
            next_id = (id + 1) % 2**64
    os.close(listener)


class _WaitingCall(NamedTuple):
    id: int
    pid: int
    accesses: Sequence[_Access]
    listeners: _Listeners

    def answer(self, listener: int) -> None:
        """Let the call continue. If it is held, other calls pass it, since it may need them."""
        waits = []
        if hold := self.listeners.hold:
            with suppress(OSError, ValueError):  # The path is not valid.
                holds = [hold(path, use, self.pid) for path, use, _ in self.accesses]
                waits = [*filter(None, holds)]
        if waits:
            arguments = os.dup(listener), waits
            threading.Thread(target=self._answer_later, args=arguments, daemon=True).start()
        else:
            self._release(listener)

    def _answer_later(self, listener: int, waits: Sequence[Callable[[], object]]) -> None:
        try:
            for wait in waits:
                wait()
        except Exception as error:
            # Native code could take any error of the call to mean that the file does not exist.
            with suppress(OSError):
                group = os.getpgid(self.pid)
                os.kill(self.pid if group == os.getpgrp() else -group, _SIGKILL)
            print(error, file=sys.stderr, flush=True)
        with suppress(OSError):
            self._release(listener)
        os.close(listener)

    def _release(self, listener: int) -> None:
        import fcntl

        try:
            with suppress(OSError, ValueError):  # The caller has ended, or its path is not valid.
                self._report()
        finally:
            fcntl.ioctl(listener, _RESPOND, struct.pack("QqiI", self.id, 0, 0, _CONTINUE))

    def _report(self) -> None:
        try:
            for path, use, flags in self.accesses:
                if use == "write":
                    self.listeners.on_write(path, flags)
                elif use != "move":
                    self.listeners.on_read(path, "check" if use == "enter" else use, self.pid)
        except PermissionError:
            self.listeners.on_write("", 0)


class _SignalHandlers:
    """Tracks the signal handlers without `SA_RESTART`, which make a waiting call fail.

    Handlers of SIGCHLD get that flag, or `test -f` in dash would miss a file whenever a child ends.
    Other handlers stay as they are, because a time-out may rely on the interruption.
    """

    def __init__(self, listener: int, causes: HarmlessCauses) -> None:
        self._listener = listener
        self._causes = causes
        self._harmless = {0, 1}  # These stand for the default action and for ignoring.
        self.can_fail_calls = False
        self._delivered_s = 0.0

    def may_interrupt(self, since_s: float) -> bool:
        """Return whether a handler may have made a call fail since a time."""
        return self.can_fail_calls or since_s < self._delivered_s

    def see_sent(self, target: int, signal: int) -> None:
        """Handle a waiting call of `kill`. A target that is not positive is a process group."""
        caught = -1
        if target > 0:
            with open(f"/proc/{target}/status", "rb") as status:
                caught = int(status.read().rpartition(b"SigCgt:")[2].split()[0], 16)
        if caught & 1 << (signal - 1):
            self._delivered_s = time.monotonic() + _DELIVERY_S

    def see(self, id: int, pid: int, signal: int, action_address: int) -> None:
        """Handle a waiting call of `sigaction`."""
        import fcntl

        if not action_address:
            return
        try:
            with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
                fcntl.ioctl(self._listener, _IS_VALID, struct.pack("Q", id))
                handler, flags = struct.unpack("QQ", os.pread(memory.fileno(), 16, action_address))
                if signal == _SIGILL:  # Bash has one handler for all signals that end it.
                    self._harmless.add(handler)
                if handler in self._harmless:
                    return
                if flags & _RESTART:
                    if signal in _TIMERS:
                        self._causes.see_restarting_timer(pid)
                elif signal == _SIGCHLD:
                    data = struct.pack("Q", flags | _RESTART)
                    os.pwrite(memory.fileno(), data, action_address + 8)
                else:
                    self.can_fail_calls = True
        except OSError, struct.error:
            self.can_fail_calls = True


def _accesses(pid: int, call: _Call, arguments: list[int]) -> list[_Access]:
    if call == _CREATE_RING:
        return [_HIDDEN]
    if not (path := _path_of(pid, call, arguments)):
        return []
    flags = os.O_WRONLY | os.O_TRUNC if call.flags is None else arguments[call.flags]
    if call.has_flags_in_memory:
        flags = int.from_bytes(_read_memory(pid, flags, 8), sys.byteorder)
    if call.read:
        return [_Access(path, call.read)]
    if call.source:
        source = _Access(_path_of(pid, call.source, arguments), "move")
        return [source, _Access(path, "write", flags)]
    if flags & _WRITING:
        return [_Access(path, "write", flags)]
    return [_Access(path, "enter" if flags & _NO_CONTENT else "open")]


def _read_memory(pid: int, address: int, num_bytes: int) -> bytes:
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        return os.pread(memory.fileno(), num_bytes, address)


def _path_of(pid: int, call: _Call, arguments: list[int]) -> str:
    path = ""
    if call.path is not None:
        data = _read_memory(pid, arguments[call.path], _MAX_PATH_BYTES)
        if call.read == "connect":
            if not data.startswith(struct.pack("H", socket.AF_UNIX)):
                return ""
            data = data[2 : arguments[2]]
        path = os.fsdecode(data.partition(b"\0")[0])
    if not os.path.isabs(path):
        folder = (
            _WORKING_FOLDER if call.folder is None else ctypes.c_int(arguments[call.folder]).value
        )
        base = "cwd" if folder == _WORKING_FOLDER else f"fd/{folder}"
        path = os.path.join(os.readlink(f"/proc/{pid}/{base}"), path)
    return os.path.normpath(path)
