"""Starts a process before its arguments are known, so that it can import in the meantime.

The process receives its arguments, files and input through a socket, which is its standard input.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import IO, Any

import psutil

from coterie.machine.processes.child_process import start_process
from coterie.machine.processes.fork_client import COMMAND_LINE_BYTES
from coterie.machine.processes.fork_safety import reseed, set_command_line

FLAG = "--standby"
MAX_SILENCE_S = 60.0  # without CPU time, after which a child that is not ready is given up
POLL_S = 0.1
MIN_CPU_S = 0.05  # An idle process uses less in a minute.


def can_stand_by() -> bool:
    """Return whether a running process can receive open files, which it cannot on Windows."""
    # The socket must not take the number of a closed standard stream.
    return sys.platform != "win32" and None not in (sys.__stdin__, sys.__stdout__, sys.__stderr__)


class Standby:
    """A detached child that waits in `receive_arguments`. Its arguments start with `FLAG`."""

    process: Any  # a `Popen`, or a `_Copy`

    def __init__(self, command: Sequence[str], variables: Mapping[str, str]) -> None:
        self.command = [*command]
        self.variables = dict(variables)  # besides those of this process
        self._inherited = dict(os.environ)
        self._ours, self._theirs = socket.socketpair()

    def spawn(self, *arguments: str, **options: Any) -> None:
        """Start the command in a new interpreter, with further options of `Popen`."""
        words = [*self.command, FLAG, str(os.getpid()), *arguments, " " * COMMAND_LINE_BYTES]
        environment = {**os.environ, **self.variables}
        with self._theirs:
            self.process = start_process(
                words, is_detached=True, stdin=self._theirs, env=environment, **options
            )

    def fork(self, main: Callable[[], object], pipes_stderr: bool = False) -> None:
        """Run the command's `main` in a copy of this process, which must have no `fork_hazard`."""
        arguments = [FLAG, str(os.getpid())]
        pipe = os.pipe() if pipes_stderr else None
        if pid := os.fork():
            self._theirs.close()
            self.process = _Copy(pid)
            if pipe:
                os.close(pipe[1])
                self.process.stderr = os.fdopen(pipe[0], "rb")
            return
        os.setsid()
        if pipe:
            os.dup2(pipe[1], 2)
            os.close(pipe[0])
            os.close(pipe[1])
        os.dup2(self._theirs.fileno(), 0)
        self._ours.close()
        os.environ.update(self.variables)
        sys.argv[1:] = arguments
        with suppress(OSError):
            set_command_line([*self.command, *arguments])
        reseed()
        main()
        sys.exit()

    def begin(self, arguments: Sequence[str], files: Sequence[int], text: bytes = b"") -> bool:
        """Send the arguments, at most one open file and the input.

        If the child has ended or hangs, end it and return False, so that the caller starts another.
        """
        names = (self._inherited.keys() | os.environ.keys()) - self.variables.keys()
        changed = {n: os.getenv(n) for n in names if os.getenv(n) != self._inherited.get(n)}
        with self._ours, suppress(OSError):
            socket.send_fds(self._ours, [b"+"], files)
            self._await_ready()
            self._ours.settimeout(MAX_SILENCE_S)
            self._ours.sendall(json.dumps([arguments, changed]).encode() + b"\n" + text)
            self._ours.shutdown(socket.SHUT_WR)  # Forked children may have copies of the socket.
            return True
        self.close()
        return False

    def _await_ready(self) -> None:
        """Wait until the child has finished its imports, or raise OSError."""
        self._ours.settimeout(POLL_S)
        cpu_s = 0.0
        active_s = time.monotonic()
        while self.process.poll() is None and time.monotonic() < active_s + MAX_SILENCE_S:
            with suppress(TimeoutError):
                if self._ours.recv(1):
                    return
                break
            with suppress(psutil.Error):
                if (used_s := sum(psutil.Process(self.process.pid).cpu_times()[:4])) > cpu_s:
                    cpu_s = used_s + MIN_CPU_S
                    active_s = time.monotonic()
        raise ConnectionError("the child has ended or hangs")

    def has_same_imports(self) -> bool:
        """Return whether no variable of the interpreter has changed since the child was created."""
        names = self._inherited.keys() | os.environ.keys()
        return all(os.getenv(n) == self._inherited.get(n) for n in names if n.startswith("PYTHON"))

    def close(self) -> None:
        """End the child, if it is still running."""
        self._ours.close()
        self.process.kill()
        self.process.wait()


class _Copy:
    """A forked child, with the methods of `Popen` that are needed to watch and end it."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self.stderr: IO[bytes] | None = None

    def poll(self, flags: int | None = None) -> int | None:
        if self.returncode is None:
            has_ended, status = os.waitpid(self.pid, os.WNOHANG if flags is None else flags)
            self.returncode = os.waitstatus_to_exitcode(status) if has_ended else None
        return self.returncode

    def wait(self) -> int | None:
        return self.poll(0)

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def receive_arguments() -> list[int]:
    """Wait for `Standby.begin`, replace `sys.argv[1:]`, and return the files that were sent."""
    with socket.socket(fileno=os.dup(0)) as connection:
        _, files, _, _ = socket.recv_fds(connection, 1, 1)
        with suppress(OSError):  # The parent has closed the socket.
            connection.send(b"+")
    if not (line := sys.stdin.buffer.readline()):  # The parent does not need this process.
        os._exit(0)
    sys.argv[1:], changed = json.loads(line)
    for name, value in changed.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    return files
