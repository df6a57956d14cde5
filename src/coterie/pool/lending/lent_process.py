"""Starts and ends a process on a lent device, without ever waiting for it."""

from __future__ import annotations

import math
import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from coterie.launch.start.early_imports import Workload, can_fork
from coterie.machine.compute.devices import may_use_gpu
from coterie.machine.host.lent_agents import CLEAN_UP_S, LOAN_VARIABLE, Family, Loan, forget
from coterie.machine.processes.child_process import last_log_line
from coterie.machine.processes.cpu_activity import cpu_seconds
from coterie.machine.processes.fork_client import (
    ForkServer,
    ModuleCommand,
    agent_environment,
)
from coterie.machine.processes.signals import send_signal
from coterie.pool.lending import background

MAX_SILENCE_S = 60.0  # in which an agent that leaves must have used `MIN_CPU_S`
MIN_CPU_S = 1.0  # Heartbeats alone use less.
MAX_LEAVE_S = 1800.0  # An endless loop is never silent.
ERROR_PREFIX = "coterie: "
ERROR_TAIL_BYTES = 1 << 16


class ForkServers(ExitStack):
    """Starts a fork server for each kind of work on first use, and ends them all in `close`."""

    def __init__(self) -> None:
        super().__init__()
        self._running: dict[Workload, ForkServer | None] = {}

    def get(self, is_language_model: bool = False) -> ForkServer | None:
        # Beside a GPU, the server imports no further libraries.
        workload: Workload = "language_model" if is_language_model and not may_use_gpu() else "task"
        if workload not in self._running and can_fork():
            self._running[workload] = None
            self.callback(self._running.pop, workload)
            with suppress(OSError):  # A sandbox may forbid the server's kind of socket.
                module = "coterie.launch.processes.preload"
                server = ForkServer.start(module, workload, "")
                self._running[workload] = self.enter_context(server)
        return self._running.get(workload)


class Interpreter(NamedTuple):
    """A job's Python with all its variables, in place of those of this process."""

    python: str
    variables: Mapping[str, str]
    # With this file, the processes that it leaves running are awaited instead of ended.
    awaited_file: Path | None = None


class LentProcess:
    """Runs `python -m ARGUMENTS`. Without a log, it is not forked, and prints to this terminal."""

    def __init__(
        self,
        arguments: Sequence[str],
        variables: Mapping[str, str],
        folder: str,
        title: str,
        log: Path | None = None,
        server: ForkServer | None = None,
        interpreter: Interpreter | None = None,
    ) -> None:
        self.began_s = time.monotonic()
        self.is_leaving = False
        self._loan = Loan(secrets.token_hex(8), os.getpid(), folder, title)
        self._job_object = self._loan.job_object()  # Its name must outlive the process.
        self._log = log
        self._family: Family | None = None
        self._kill_at_s = math.inf
        self._check_at_s = math.inf
        self._cpu_s = 0.0
        variables = {**variables, LOAN_VARIABLE: self._loan.mark}
        if log is not None:
            log.write_bytes(b"")
        interpreter = interpreter or Interpreter(sys.executable, agent_environment())
        python, base, self._awaited_file = interpreter
        self._keeper: subprocess.Popen[bytes] | None = None  # of the processes that it has left
        self._exited_s = math.inf
        if log is None:
            base = os.environ
        command = ModuleCommand(arguments, {**base, **variables}, log, python, is_detached=True)
        self._process = command.start(server)
        self.pid = self._process.pid

    def pids(self) -> list[int]:
        """Return the IDs of the process and its descendants. Any thread may call this."""
        return [*{self.pid, *(each.pid for each in Family(self.pid, self._loan).members())}]

    def stop(self, deadline_s: float = MAX_LEAVE_S) -> None:
        """Ask the process to leave, and have `poll` kill it after a time or once it is silent."""
        self._kill_at_s = min(self._kill_at_s, time.monotonic() + deadline_s)
        if self.is_leaving:
            return
        self._has_computed()
        if not self._process.pid:
            self._process.kill()  # This withdraws the request from the fork server.
        elif (process := self._keeper or self._process).poll() is None:
            send_signal(process.pid, signal.SIGTERM)
        # This comes last, so that a call that Ctrl-C has interrupted is repeated.
        self.is_leaving = True

    def kill(self) -> None:
        self._find_family().kill()
        self._process.kill()

    def poll(self) -> int | None:
        """Return the exit code once the process and all its descendants have ended."""
        self.pid = self._process.pid
        if (self._keeper or self._process).poll() is not None:
            if self._awaits_background() or not self._find_family().clean_up():
                return None
            forget(self._loan)
            return self._process.poll()
        now_s = time.monotonic()
        if now_s >= self._kill_at_s or (now_s >= self._check_at_s and not self._has_computed()):
            self.kill()
        return None

    def last_words(self) -> str:
        """Return the error that the process has printed, or else its last line."""
        if self._log is None:
            return ""
        with suppress(OSError), self._log.open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - ERROR_TAIL_BYTES))
            for line in reversed(log.read().decode(errors="replace").splitlines()):
                if line.startswith(ERROR_PREFIX):
                    return line.removeprefix(ERROR_PREFIX)
        return last_log_line(self._log)

    def _awaits_background(self) -> bool:
        """Return whether the processes that remain after a successful exit may go on."""
        path = self._awaited_file
        if path is None or self._keeper or self._process.poll():
            return False
        if not (members := self._find_family().members()):
            return False
        self._exited_s = min(self._exited_s, time.monotonic())
        if time.monotonic() < self._exited_s + CLEAN_UP_S:  # Most helpers end with their program.
            return True
        background.record_awaited(path, members)
        if not self.is_leaving:
            arguments = [background.__name__, str(self.pid), str(path)]
            variables = {**os.environ, LOAN_VARIABLE: self._loan.mark}
            with suppress(OSError):
                command = ModuleCommand(arguments, variables, Path(os.devnull), is_detached=True)
                self._keeper = command.spawn()
        return self._keeper is not None

    def _find_family(self) -> Family:
        if self._family is None or self._family.pid != self._process.pid:
            self._family = Family(self._process.pid, self._loan)
        return self._family

    def _has_computed(self) -> bool:
        earlier_s = self._cpu_s
        self._cpu_s = sum(cpu_seconds(each.pid) for each in self._find_family().members())
        self._check_at_s = time.monotonic() + MAX_SILENCE_S
        return abs(self._cpu_s - earlier_s) >= MIN_CPU_S
