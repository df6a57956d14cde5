"""Starts, watches, kills and restarts child processes, and describes their exit codes.

On every system, `terminate` sends SIGTERM, and a negative exit code means a kill or a crash.
"""

from __future__ import annotations

import atexit
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Protocol

import psutil

from coterie.machine.processes.parent_process import die_with_parent, is_alive
from coterie.machine.processes.signals import SIGABRT, SIGKILL, SIGSEGV, send_signal

EXIT_DONE, EXIT_INTERRUPTED = 0, 130  # others are in coterie.errors
EXIT_MODEL_LOST = 3  # of a coordinator whose run goes on from a checkpoint, or from its start
EXIT_PARKED = 4  # likewise, but its agents have left in order, so it is not counted as a failure
EXIT_RELAUNCH = 117  # of a local agent whose script has to start again in another mode
EXIT_UNKNOWN = 256  # no process ends with it: it stands for an exit that nobody waited for
RELAUNCH_KEY_VARIABLE = "COTERIE_RELAUNCH_KEY"  # Unlike a command line, it is private to the user.
NO_PID = 0  # no process has this number
MAX_RESTARTS = 3  # in a row, each soon after a start
STABLE_AFTER_S = 30.0  # a process that ran for longer did not fail to start
POLL_S = 0.01
LOG_TAIL_BYTES = 4096  # in which the last line of a log is looked for
OWN_EXIT_LINE = b"This process has ended by itself.\n"
WINDOWS_KILL_CODES = (1, 3, 15)  # from Task Manager and taskkill, from abort(), and from psutil
WINDOWS_CRASHES = {0xC0000005: SIGSEGV, 0xC00000FD: SIGSEGV, 0xC0000409: SIGABRT}
CREATE_NEW_PROCESS_GROUP = 0x200


def start_process(
    command: Sequence[str],
    is_detached: bool = False,
    inherited: Sequence[int] = (),
    stops_with_parent: bool = False,
    **options: Any,
) -> subprocess.Popen[Any]:
    """Start a child process.

    Args:
        command: The program and its arguments.
        is_detached: Whether it forms a group of its own, which Ctrl-C does not reach.
        inherited: The descriptors that it receives, except on Windows.
        stops_with_parent: Whether it receives SIGTERM when this process dies, on Linux.
        options: Further arguments of `subprocess.Popen`.
    """
    if sys.platform == "win32":
        command, options = _for_windows(command, is_detached, options)
        return _WindowsProcess(command, **options)
    options["start_new_session"] = is_detached
    if stops_with_parent and sys.platform == "linux":
        options["preexec_fn"] = partial(die_with_parent, os.getpid(), signal.SIGTERM)
    start = partial(subprocess.Popen, command, pass_fds=inherited, **options)
    is_main = threading.current_thread() is threading.main_thread()
    return start() if is_main or sys.platform != "linux" else _start_in_lasting_thread(start)


def _start_in_lasting_thread(start: Callable[[], subprocess.Popen[Any]]) -> subprocess.Popen[Any]:
    """Start a process from a new thread, which stays alive until the process exits.

    On Linux, `die_with_parent` ends a process as soon as the thread that started it ends.
    """
    outcomes: SimpleQueue[subprocess.Popen[Any] | BaseException] = SimpleQueue()

    def run() -> None:
        try:
            outcomes.put(child := start())
        except BaseException as error:
            outcomes.put(error)
            return
        if sys.platform == "linux":
            with suppress(ChildProcessError):
                os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)

    try:
        threading.Thread(target=run, name="parent", daemon=True).start()
    except RuntimeError:  # Python starts no threads while it exits.
        return start()
    if isinstance(outcome := outcomes.get(), BaseException):
        raise outcome
    return outcome


def _for_windows(
    command: Sequence[str], is_detached: bool, options: dict[str, Any]
) -> tuple[Sequence[str], dict[str, Any]]:
    variables = dict(options.get("env") or os.environ)
    if options.get("stderr") is not None:  # Logs are read as UTF-8.
        variables["PYTHONIOENCODING"] = "utf-8"
    # In a virtual environment, python.exe only starts the real interpreter, whose process ID we
    # need. Python's own `multiprocessing` bypasses it with the same variable.
    interpreter = getattr(sys, "_base_executable", sys.executable)
    if command[0] == sys.executable != interpreter:
        variables["__PYVENV_LAUNCHER__"] = sys.executable
        command = [interpreter, *command[1:]]
    flags = CREATE_NEW_PROCESS_GROUP if is_detached else 0
    return command, {**options, "env": variables, "creationflags": flags}


class _WindowsProcess(subprocess.Popen[Any]):
    """A `Popen` for Windows with POSIX behaviour: catchable SIGTERM and negative exit codes."""

    _was_killed = False

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            self._was_killed |= number == SIGKILL
            send_signal(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(SIGKILL)

    def poll(self) -> int | None:
        if (code := super().poll()) is not None:
            code = exit_code_if_silent(code) if self._was_killed else code
            self.returncode = signed_exit_code(code)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Poll for the end, because no signal handler runs during Windows' own wait."""
        began_s = time.monotonic()
        while (code := self.poll()) is None:
            if timeout is not None and time.monotonic() >= began_s + timeout:
                raise subprocess.TimeoutExpired(self.args, timeout)
            time.sleep(POLL_S)
        return code


def signed_exit_code(code: int) -> int:
    """Convert a Windows crash status to a POSIX-style exit code, such as -11 for SIGSEGV.

    >>> [signed_exit_code(code) for code in (0, 2, -15, 0xC0000005, 0xFFFFFFFF)]
    [0, 2, -15, -11, -9]
    """
    return -WINDOWS_CRASHES.get(code, SIGKILL) if code >= 1 << 31 else code


def exit_code_if_silent(code: int) -> int:
    """Return the exit code of a process that would have said so if it had ended by itself.

    On Windows, a killed process has the same exit code as one that has raised an exception.
    """
    return -SIGKILL if sys.platform == "win32" and code in WINDOWS_KILL_CODES else code


def announce_own_exit() -> None:
    """Have this process end its stderr with `OWN_EXIT_LINE` where an exit code tells too little."""
    if sys.platform == "win32":
        atexit.register(os.write, 2, OWN_EXIT_LINE)


def shell_exit_code(code: int) -> int:
    """Return the code with which a process passes on the exit code of its child.

    >>> shell_exit_code(2), shell_exit_code(-15)
    (2, 143)
    """
    return code if code >= 0 else 128 - code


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


def kill_group(process: subprocess.Popen[Any]) -> None:
    """Kill a detached child and the processes that it has started."""
    if hasattr(os, "killpg"):
        with suppress(OSError):
            os.killpg(process.pid, SIGKILL)
        process.kill()
    else:
        kill_with_descendants(process)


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
