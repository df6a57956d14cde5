"""Forks a copy of this process whose work may be discarded or repeated without a trace.

This guards against the ordinary side effects of a user's code. It is not a security boundary.
"""

from __future__ import annotations

import ctypes
import gc
import mmap
import os
import signal
import socket
import stat
import sys
import warnings
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NoReturn

from coterie.machine.dependencies.openmp import release_workers
from coterie.machine.processes.fork_safety import OWN_PROCESS
from coterie.machine.processes.parent_process import die_with_parent
from coterie.machine.processes.signals import SIGKILL, SIGSEGV, send_signal
from coterie.machine.processes.written_pages import semaphore_mappings, shared_mappings

# The exit codes of a copy that was stopped before it could have an effect.
WROTE_FILE, WROTE_SHARED_MEMORY, CONNECTED, STARTED_PROCESS = 25, SIGSEGV, 71, 72

_MAP_FIXED = 0x10
_STATELESS_DEVICES = ("/dev/null", "/dev/zero", "/dev/random", "/dev/urandom")
_WRITING_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_CODES_BY_EVENT = {
    **dict.fromkeys(("os.mkdir", "os.remove", "os.rename", "os.rmdir"), WROTE_FILE),
    **dict.fromkeys(("os.chmod", "os.link", "os.symlink", "os.truncate", "os.utime"), WROTE_FILE),
    **dict.fromkeys(("socket.bind", "socket.connect", "socket.sendto"), CONNECTED),
    **dict.fromkeys(("socket.getaddrinfo", "socket.sendmsg"), CONNECTED),
    **dict.fromkeys(("os.exec", "os.fork", "os.kill", "os.posix_spawn"), STARTED_PROCESS),
    **dict.fromkeys(("os.system", "subprocess.Popen"), STARTED_PROCESS),
}


def can_fork_isolated() -> bool:
    """Return whether this system can make such copies. The libraries of macOS crash in forks."""
    return sys.platform == "linux" and (OWN_PROCESS / "fd").is_dir()


class Output:
    """The socket that replaces the sockets, pipes, devices and logs which a copy has inherited."""

    def __init__(self) -> None:
        ends = socket.socketpair()
        for end in ends:
            end.setblocking(False)
        self.read_fd, self.write_fd = (end.detach() for end in ends)

    def take(self) -> bool:
        """Return whether anything was written since the last call."""
        for stream in (sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):  # It may be missing or closed.
                stream.flush()
        was_written = False
        with suppress(BlockingIOError):
            while os.read(self.read_fd, 1 << 16):
                was_written = True
        return was_written


class IsolatedFork:
    """A copy that runs `main`, dies with the calling thread, and leaves Ctrl-C to this process."""

    def __init__(self, main: Callable[[socket.socket, Output], object]) -> None:
        self.connection, theirs = socket.socketpair()
        for end in (self.connection, theirs):
            end.settimeout(None)  # The user may have set a default.
        parent_pid = os.getpid()
        release_workers()  # The copy would wait for OpenMP threads that it does not have.
        # The copy must not run this process's signal handlers.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                self.pid = os.fork()  # The caller has a deadline for a copy that finds a lock held.
            if not self.pid:
                _run(main, theirs, parent_pid)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            theirs.close()

    def kill(self) -> None:
        """End the copy without waiting. This must not be called after `wait`."""
        send_signal(self.pid, SIGKILL)

    def wait(self) -> int:
        """Wait for the end of the copy, and return its exit code."""
        self.connection.close()
        try:
            return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        except ChildProcessError:  # The user's code has collected it.
            return -SIGKILL


def _run(
    main: Callable[[socket.socket, Output], object], connection: socket.socket, parent_pid: int
) -> NoReturn:
    try:
        gc.freeze()  # Collections would copy all pages, and finalise the parent's garbage.
        die_with_parent(parent_pid)
        output = Output()
        _replace_descriptors({connection.fileno(), output.read_fd}, output.write_fd)
        # Those of a notebook or a recorder would keep their text in memory.
        sys.stdout = sys.stderr = open(output.write_fd, "w", errors="replace")  # noqa: SIM115
        _forbid_effects()
        main(connection, output)
    finally:
        os._exit(1)


def _replace_descriptors(kept: set[int], output_fd: int) -> None:
    """Give readable files their own offsets, and redirect all other descriptors to the output."""
    import fcntl

    for fd in {*map(int, os.listdir(OWN_PROCESS / "fd"))} - kept - {output_fd}:
        path = OWN_PROCESS / "fd" / str(fd)
        if not os.path.lexists(path) or os.readlink(path) in _STATELESS_DEVICES:
            continue
        mode = os.fstat(fd).st_mode
        is_readable = fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY
        own_fd = output_fd
        if fd > 2 and is_readable and (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
            with suppress(OSError):
                offset = os.lseek(fd, 0, os.SEEK_CUR)
                own_fd = os.open(path, os.O_RDONLY)
                os.lseek(own_fd, offset, os.SEEK_SET)
        os.dup2(own_fd, fd)
        if own_fd != output_fd:
            os.close(own_fd)


def _forbid_effects() -> None:
    """End this process when it tries to change anything outside of itself."""
    import resource

    libc = ctypes.CDLL(None)
    for start, stop in semaphore_mappings():  # Even a hidden progress bar takes such a lock.
        _make_private(libc, start, stop - start)
    for start, stop in shared_mappings():
        if libc.mprotect(ctypes.c_void_p(start), ctypes.c_size_t(stop - start), mmap.PROT_READ):
            os._exit(WROTE_SHARED_MEMORY)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))  # This also stops libraries written in C.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    faults = {signal.SIGSEGV, signal.SIGXFSZ}
    for number in faults:  # The signal's number becomes the exit code, and no crash is reported.
        libc.signal(int(number), libc["_exit"])
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {*faults, signal.SIGTSTP})
    sys.dont_write_bytecode = True
    sys.addaudithook(_audit)


def _make_private(libc: ctypes.CDLL, start: int, num_bytes: int) -> None:
    content = ctypes.string_at(start, num_bytes)
    access = mmap.PROT_READ | mmap.PROT_WRITE
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED
    libc.mmap.restype = ctypes.c_void_p
    place = (ctypes.c_void_p(start), ctypes.c_size_t(num_bytes))
    if libc.mmap(*place, access, flags, -1, ctypes.c_long(0)) == start:
        ctypes.memmove(start, content, num_bytes)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _CODES_BY_EVENT:
        os._exit(_CODES_BY_EVENT[event])
    if event == "open" and arguments[2] & _WRITING_FLAGS and arguments[0] != os.devnull:
        os._exit(WROTE_FILE)
