"""Starts Python modules through a fork server, or in a new interpreter if that is not possible."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from coterie.machine.processes.child_process import (
    NO_PID,
    AdoptedProcess,
    ProcessHandle,
    start_process,
)
from coterie.machine.processes.python_command import module_command

# torch looks up the name of each address that it connects to; a slow DNS would delay each group.
FAST_DNS_ENV = {"RES_OPTIONS": "timeout:1 attempts:1"}
COMMAND_LINE_BYTES = 2048  # The server reserves this space for its children's command lines.
MAX_RESPONSE_BYTES = 64


def agent_environment(base: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the environment variables that all local agents share."""
    # With one hash seed, a set of labels or words has the same order on every agent.
    return {"PYTHONHASHSEED": "0", "OMP_NUM_THREADS": "1", **base, **FAST_DNS_ENV}


def is_own_python(python: str) -> bool:
    """Return whether a fork of this interpreter can stand in for that one."""
    theirs, ours = Path(python), Path(sys.executable)
    return theirs.parent == ours.parent and theirs.resolve() == ours.resolve()


@dataclass(frozen=True)
class ModuleCommand:
    """The command `python -m ARGUMENTS`, which a fork server may run for a faster start.

    A forked child has the server's working folder and process group, and changes them itself.
    """

    arguments: Sequence[str]
    environment: Mapping[str, str]
    log: Path | None = None  # Without a log, the child prints to this terminal, and is not forked.
    python: str = sys.executable
    folder: str | None = None
    is_detached: bool = False

    def start(
        self, server: ForkServer | None, stdin: int = subprocess.DEVNULL
    ) -> subprocess.Popen[bytes] | ForkedProcess:
        """Start the command without waiting. `stdin` is `DEVNULL`, `PIPE` or a descriptor."""
        if server is None or self.log is None or not is_own_python(self.python):
            return self.spawn(stdin)
        if self.folder is not None and not Path(self.folder).is_dir():
            return self.spawn(stdin)  # This raises the error here, and not in the child.
        return ForkedProcess(self, server, stdin)

    def spawn(
        self, stdin: int = subprocess.DEVNULL, stdout: int | None = None
    ) -> subprocess.Popen[bytes]:
        """Start the command in a new interpreter. Its output is appended to the log by default."""
        with self.log.open("ab") if self.log else nullcontext() as log:
            return start_process(
                module_command(*self.arguments, python=self.python),
                self.is_detached,
                cwd=self.folder,
                env=self.environment,
                stdin=stdin,
                stdout=log if stdout is None else stdout,
                stderr=log,
            )


@dataclass(frozen=True)
class ForkServer:
    """A connection to a fork server, which may still be importing its modules."""

    requests: socket.socket
    pid: int

    @classmethod
    @contextmanager
    def start(
        cls,
        module: str,
        *arguments: str,
        environment: Mapping[str, str] | None = None,
    ) -> Iterator[ForkServer]:
        """Run a module that calls `fork_server.serve`, until the block ends."""
        requests, theirs = _socket_pair()
        words = module_command(module, str(theirs.fileno()), str(os.getpid()), *arguments)
        with theirs:
            popen = start_process(
                [*words, " " * COMMAND_LINE_BYTES],
                env=environment or agent_environment(),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,  # An import that fails here fails again in the agent.
                inherited=[theirs.fileno()],
                is_detached=True,  # Only the user's command handles Ctrl-C.
            )
        with popen, requests:
            try:
                yield cls(requests, popen.pid)
            finally:
                popen.kill()

    @property
    def argument(self) -> str:
        """The text with which a process that has inherited the socket calls `from_argument`."""
        return f"{self.requests.fileno()}@{self.pid}"

    @classmethod
    def from_argument(cls, text: str) -> ForkServer:
        descriptor, pid = map(int, text.split("@"))
        return cls(socket.socket(fileno=descriptor), pid)


class ForkedProcess:
    """A process that was requested from a fork server. Its `pid` is `NO_PID` until it exists.

    If the server refuses the request or dies first, `poll` starts a new interpreter instead.
    """

    def __init__(self, command: ModuleCommand, server: ForkServer, stdin: int) -> None:
        assert command.log is not None
        self._command = command
        self._process: subprocess.Popen[bytes] | AdoptedProcess | None = None
        self._exit_code: int | None = None
        self._is_withdrawn = False
        self.stdin: IO[bytes] | None = None
        if stdin == subprocess.PIPE:
            read_fd, write_fd = os.pipe()
            self.stdin = os.fdopen(write_fd, "wb")
        else:
            read_fd = os.dup(stdin) if stdin >= 0 else os.open(os.devnull, os.O_RDONLY)
        self._input = os.fdopen(read_fd, "rb")
        self._connection, theirs = _socket_pair()
        request = [list(command.arguments), dict(command.environment), os.getpid()]
        with theirs, command.log.open("ab") as log, suppress(OSError):
            self._connection.send(json.dumps(request).encode())
            socket.send_fds(server.requests, [b"+"], [theirs.fileno(), read_fd, log.fileno()])

    @property
    def pid(self) -> int:
        self.poll()
        return NO_PID if self._process is None else self._process.pid

    def poll(self) -> int | None:
        """Return the exit code, or None if the process has not ended."""
        while self._connection.fileno() >= 0:
            try:
                self._handle(self._connection.recv(MAX_RESPONSE_BYTES))
            except BlockingIOError:
                return None
            except ConnectionError:
                self._handle(b"")
        if self._exit_code is None and self._process is not None:
            self._exit_code = self._process.poll()
        return self._exit_code

    def _handle(self, response: bytes) -> None:
        kind, _, number = response.partition(b" ")
        if kind == b"pid":
            self._process = AdoptedProcess(int(number))
        else:
            self._connection.close()
            if self._process is not None:
                self._exit_code = int(number) if number else None
            elif self._is_withdrawn:
                self._exit_code = -signal.SIGKILL
            else:
                self._process = self._command.spawn(self._input.fileno())
        self._input.close()

    def kill(self) -> None:
        """Kill the process, or withdraw the request if it does not exist yet."""
        self._is_withdrawn = True
        if self.poll() is None and self._process is None:
            # A child that can no longer send its process ID exits.
            self._connection.shutdown(socket.SHUT_RD)
        if self.poll() is None and self._process is not None:
            self._process.kill()


def busy_pid(process: ProcessHandle, server: ForkServer | None) -> int:
    """Return a process's ID, or that of the fork server while it imports for that process."""
    is_awaited = process.pid == NO_PID and process.poll() is None
    return server.pid if server and is_awaited else process.pid


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    ours.setblocking(False)
    return ours, theirs
