"""Watches, kills and restarts child processes, and describes their exit codes."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import psutil

from coterie.machine.parent_process import is_alive

EXIT_DONE, EXIT_INTERRUPTED = 0, 130  # others are in coterie.errors
EXIT_MODEL_LOST = 3  # of a coordinator whose run goes on from a checkpoint, or from its start
EXIT_RELAUNCH = 117  # of a local agent whose script has to start again in another mode
EXIT_UNKNOWN = 256  # no process ends with it: it stands for an exit that nobody waited for
RELAUNCH_KEY_VARIABLE = "COTERIE_RELAUNCH_KEY"  # Unlike a command line, it is private to the user.
NO_PID = 0  # no process has this number
MAX_RESTARTS = 3  # in a row, each soon after a start
STABLE_AFTER_S = 30.0  # a process that ran for longer did not fail to start
RETRY_AFTER_S = 600.0  # for an agent that has used up its restarts, since the cause may pass
POLL_S = 0.01
LOG_TAIL_BYTES = 4096  # in which the last line of a log is looked for


class AdoptedProcess:
    """A process with another parent. It can be watched and killed, but its exit code is unknown."""

    def __init__(self, pid: int) -> None:
        self.pid = pid

    def poll(self) -> int | None:
        """Return None while the process runs, and `EXIT_UNKNOWN` afterwards."""
        return None if is_alive(self.pid) else EXIT_UNKNOWN

    def kill(self) -> None:
        if is_alive(self.pid):
            with suppress(psutil.NoSuchProcess):
                psutil.Process(self.pid).kill()

    def wait(self) -> None:
        while self.poll() is None:
            time.sleep(POLL_S)


class ProcessHandle(Protocol):
    """The part of `subprocess.Popen` that adopted and forked processes also have."""

    @property
    def pid(self) -> int: ...

    def poll(self) -> int | None: ...

    def kill(self) -> None: ...


def kill_and_wait(process: ProcessHandle) -> None:
    """Kill a process with SIGKILL, and wait until it has ended.

    This avoids `Popen.wait`, because a signal handler may have interrupted `poll` while it held a
    lock.
    """
    process.kill()
    AdoptedProcess(process.pid).wait()
    process.poll()  # collects the exit code, so that no zombie is left


def kill_with_descendants(process: ProcessHandle) -> None:
    """Kill a process that still runs, and send SIGTERM to the processes that it has started.

    The resource tracker of `multiprocessing` ignores that signal, and so can still clean up.
    """
    descendants: list[psutil.Process] = []
    if process.poll() is None and process.pid != NO_PID:
        with suppress(psutil.Error):
            descendants = psutil.Process(process.pid).children(recursive=True)
    kill_and_wait(process)
    for descendant in descendants:
        with suppress(psutil.Error):
            descendant.terminate()


def describe_exit(exit_code: int) -> str:
    """Describe in words how a process ended.

    >>> describe_exit(-9), describe_exit(1), describe_exit(EXIT_UNKNOWN)
    ('killed by signal 9', 'ended with code 1', 'gone')
    """
    if exit_code == EXIT_UNKNOWN:
        return "gone"
    return f"killed by signal {-exit_code}" if exit_code < 0 else f"ended with code {exit_code}"


def last_log_line(path: Path) -> str:
    """Return the last non-blank line of a log, or "" if there is none.

    >>> last_log_line(Path("no/such.log"))
    ''
    """
    try:
        with path.open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
            lines = log.read().decode(errors="replace").splitlines()
    except OSError:
        return ""
    return next((line.strip() for line in reversed(lines) if line.strip()), "")


@dataclass
class RestartCounter:
    """Counts the starts of a process that keeps ending soon after it was started.

    >>> starts = RestartCounter(started_s=0.0, num_starts=MAX_RESTARTS + 1)
    >>> starts.record_exit(now_s=1.0), starts.record_exit(now_s=STABLE_AFTER_S + 1)
    (False, True)
    """

    started_s: float
    num_starts: int = 1  # in a row

    def record_exit(self, now_s: float) -> bool:
        """Record that the process has ended, and return whether it may be restarted."""
        if now_s - self.started_s > STABLE_AFTER_S:
            self.num_starts = 1
        return self.num_starts <= MAX_RESTARTS

    def record_progress(self) -> None:
        """Record that the work has got further, so that earlier exits were separate failures."""
        self.num_starts = min(self.num_starts, 1)

    def record_start(self, now_s: float) -> None:
        self.started_s, self.num_starts = now_s, self.num_starts + 1
