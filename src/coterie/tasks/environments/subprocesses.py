"""Runs each copy of an environment in a subprocess, which can be killed and replaced alone.

Gymnasium's `AsyncVectorEnv` cannot replace or step single copies, and it imports the main script
again. Objects are pickled only between a process and its own child, which share a secret key.
"""

from __future__ import annotations

import os
import subprocess
import sys
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from multiprocessing.connection import Client, Listener
from typing import Any

from coterie.errors import CoterieError, JobError, quoted
from coterie.machine.processes.child_process import describe_exit, kill_group, start_process
from coterie.machine.processes.parent_process import die_with_parent
from coterie.machine.processes.python_command import same_imports_command
from coterie.tasks.environments.spaces import MASK

KEY_BYTES = 32
EXIT_TIMEOUT_S = 2.0
INFO_KEYS = (MASK, "is_success", "success")  # Other entries may be large or impossible to send.


class StillRunning(CoterieError):
    """User code did not return in time."""


class Worker:
    """A subprocess that holds one environment at a time, and applies functions to it."""

    def __init__(self) -> None:
        command = same_imports_command(f"from {__name__} import serve; serve()", str(os.getpid()))
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = start_process(command, is_detached=True, **pipes)
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        key = os.urandom(KEY_BYTES)
        with self.process.stdin as stdin:
            stdin.write(key)
        with self.process.stdout as stdout:
            self._connection = Client(os.fsdecode(stdout.readline().strip()), authkey=key)
        self.end = weakref.finalize(self, _end, self.process, self._connection, os.getpid())
        self.is_healthy = True  # whether the last call has returned a result

    def send(self, function: Callable[..., Any], *args: Any) -> None:
        """Start `function(environment, *args)` without waiting for it."""
        self.is_healthy = False
        with suppress(OSError):  # `receive` reports a process that has ended.
            self._connection.send((function, args))

    def receive(self, timeout_s: float) -> Any:
        """Return the result of the last call, or raise an error that says why there is none."""
        try:
            if not self._connection.poll(timeout_s):
                raise StillRunning(f"The environment did not respond within {timeout_s:g} s.")
            error, result = self._connection.recv()
        except EOFError, OSError:
            self.end()
            error = ChildProcessError(f"it crashed ({describe_exit(self.process.returncode)})")
        if error:
            raise error
        self.is_healthy = True
        return result


def _end(process: subprocess.Popen[bytes], connection: Any, parent_pid: int) -> None:
    if os.getpid() == parent_pid:  # A forked copy does not own the process.
        connection.close()
        with suppress(subprocess.TimeoutExpired, StillRunning):
            process.wait(EXIT_TIMEOUT_S)
        kill_group(process)
        process.wait()


class IdleWorkers(list[Worker]):
    """Idle subprocesses, which evaluations reuse so that the simulator is imported only once."""

    def __reduce__(self) -> tuple[Any, ...]:
        return IdleWorkers, ()


class SubprocessEnvironment:
    """An environment in a worker. `open_copy` returns the environment and its description."""

    def __init__(self, open_copy: Callable[[], Any], idle: IdleWorkers, timeout_s: float) -> None:
        from gymnasium.vector.utils import CloudpickleWrapper

        self._idle = idle
        self._timeout_s = timeout_s
        while True:
            is_reused = bool(idle)
            self._worker = idle.pop() if is_reused else Worker()
            try:
                self.description = self.apply(_open, CloudpickleWrapper(open_copy)).fn
                break
            except Exception:  # Some simulators can start only once in a process.
                self._worker.end()
                if not is_reused:
                    raise
        self._timeout_s = self.description.timeout_s

    def apply(self, function: Callable[..., Any], *args: Any) -> Any:
        """Return `function(environment, *args)`."""
        self._worker.send(function, *args)
        return self._worker.receive(self._timeout_s)

    def reset(self, **seed: int) -> Any:
        return self.apply(_call, "reset", (), seed)

    def step(self, action: Any) -> Any:
        return self.step_async(action)()

    def step_async(self, action: Any) -> Callable[[], Any]:
        """Start a step, and return a function that waits for its result."""
        self._worker.send(_call, "step", (action,), {})
        return lambda: self._worker.receive(self._timeout_s)

    def close(self) -> None:
        if self._worker.is_healthy:
            with suppress(Exception):  # raised by the user's code
                self.apply(_close)
                self._idle.append(self._worker)
                return
        self._worker.end()


def _open(_previous: Any, open_copy: Any) -> tuple[Any, Any]:
    environment, description = open_copy()
    return environment, type(open_copy)(description)  # A space may hold a lambda.


def _call(environment: Any, method: str, args: Any, options: Any) -> tuple[Any, ...]:
    *values, info = getattr(environment, method)(*args, **options)
    return *values, {k: info[k] for k in INFO_KEYS if isinstance(info, Mapping) and k in info}


def _close(environment: Any) -> None:
    environment.close()


def serve() -> None:
    """Answer the calls of the parent process until it closes the connection."""
    die_with_parent(int(sys.argv[1]))
    del sys.argv[1:]
    with Listener(authkey=sys.stdin.buffer.read()) as listener:
        os.write(1, os.fsencode(str(listener.address)) + b"\n")
        os.dup2(2, 1)  # A simulator's output must not mix with that of --json.
        connection = listener.accept()
    environment = None
    with suppress(OSError):  # The parent has closed the connection.
        while True:
            try:
                function, args = connection.recv()
                result = function(environment, *args)
                if function is _open:
                    environment, result = result
                elif function is _close:
                    environment = None
                connection.send((None, result))
            except JobError as error:
                connection.send((JobError(str(error)), None))
            except Exception as error:  # Not every exception can be pickled.
                connection.send((ChildProcessError(quoted(error)), None))
    with suppress(Exception):  # A failed simulator may still hold a licence or a port.
        _close(environment)
