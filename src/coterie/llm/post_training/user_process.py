"""Runs the user's rewards and tools in a child process, or in the program that has passed them.

There they have a main thread, which libraries with signal-based time-outs need, and a long call
does not stop the coordinator. Requests and responses are lines of JSON.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import IO, Any

from coterie.errors import JobError, UserCodeError
from coterie.llm.post_training.user_calls import CallRunner
from coterie.llm.post_training.user_code import UserCode
from coterie.machine.console.standard_streams import take_input, take_output
from coterie.machine.processes.child_process import describe_exit, kill_group, start_process
from coterie.machine.processes.fork_safety import call_in_forked_children
from coterie.machine.processes.parent_process import die_with_parent
from coterie.machine.processes.python_command import module_command
from coterie.machine.processes.start_method import fork_by_default
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.tracebacks import where_thread_stands

FIRST_REPORT_S = 30.0


class RewardError(UserCodeError):
    """A reward or a tool has failed. No weights have changed since the last complete step."""


class Responder:
    """Loads a `UserCode`, and calls its methods on request. `abandoned` ends a call early."""

    def __init__(self) -> None:
        self.abandoned = threading.Event()
        self._code: UserCode | None = None
        self._limit_s = FIRST_REPORT_S

    def __call__(self, request: bytes) -> bytes:
        method, arguments = json.loads(request)
        error = ""
        result = None
        try:
            if method == "load":
                root, rewards, tools, timeout_s, num_threads = arguments
                runner = CallRunner(timeout_s, num_threads, self.abandoned)
                self._code = UserCode(root, rewards, tools, runner)
            else:
                with self._reporting_delays():
                    result = getattr(self._code, method)(*arguments)
        except JobError as failure:
            error = str(failure)
        return json.dumps([error, result]).encode() + b"\n"

    @contextmanager
    def _reporting_delays(self) -> Iterator[None]:
        """Warn of a call that takes far longer than all earlier ones, and say where it stands."""
        began_s = time.monotonic()
        thread_id = threading.get_ident()
        ended = threading.Event()

        def watch() -> None:
            while not ended.wait(began_s + self._limit_s - time.monotonic()):
                seconds = time.monotonic() - began_s
                self._limit_s = 2 * seconds
                place = where_thread_stands(thread_id)
                text = f"Waiting for the rewards and tools at {place}, for {seconds:.0f} s so far."
                print(f"{WARNING_PREFIX}{text}", file=sys.stderr, flush=True)

        threading.Thread(target=watch, daemon=True).start()
        try:
            yield
        finally:
            ended.set()


class UserChannel:
    """Sends requests to a `Responder`, one at a time. `exchange` returns nothing if it is gone."""

    def __init__(self, exchange: Callable[[bytes], bytes]) -> None:
        self._exchange = exchange
        self._lock = threading.Lock()

    def call(self, method: str, *arguments: Any) -> Any:
        """Call a method and wait for its result, or raise RewardError."""
        with self._lock:
            line = self._exchange(json.dumps([method, arguments], default=str).encode() + b"\n")
        if not line:
            raise RewardError(self._describe_end())
        error, result = json.loads(line)
        if error:
            raise RewardError(error)
        return result

    def close(self) -> None:
        """Release what the channel has started."""

    def _describe_end(self) -> str:
        return "The program with the rewards and tools has ended. Resume the run from Python."


_to_caller: UserChannel | None = None


def connect_to_caller() -> None:
    """Send requests for the caller's functions through this process's standard output and input."""
    global _to_caller
    pipes = os.fdopen(take_output(), "wb"), os.fdopen(take_input(), "rb")
    _to_caller = UserChannel(partial(_exchange, *pipes))


def channel_to_caller() -> UserChannel:
    """Return the channel to the program that has passed the functions, which may be this one."""
    return _to_caller or UserChannel(Responder())


def _exchange(requests: IO[bytes], responses: IO[bytes], request: bytes) -> bytes:
    with suppress(OSError, ValueError):
        requests.write(request)
        requests.flush()
        return responses.readline()
    return b""


class UserProcess(UserChannel):
    """The channel to a new child process. Raises RewardError if that cannot load the functions."""

    def __init__(
        self,
        root: str,
        rewards: Sequence[str],
        tools: Sequence[str],
        timeout_s: float | None = None,
        num_threads: int = 1,
    ) -> None:
        self._process = start_process(
            module_command(__name__, str(os.getpid())),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            is_detached=True,  # Ctrl-C lets the run finish its step.
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        super().__init__(partial(_exchange, self._process.stdin, self._process.stdout))
        try:
            self.call("load", root, rewards, tools, timeout_s, num_threads)
        except BaseException:
            self.close()
            raise

    def _describe_end(self) -> str:
        self.close()
        return (
            f"The process of the rewards and tools {describe_exit(self._process.wait())}. See "
            "`coterie logs` for its output, correct the functions, and resume the run."
        )

    def close(self) -> None:
        """End the process and its children, even during a call."""
        if self._process.returncode is None:  # Afterwards, its id may belong to another process.
            kill_group(self._process)
        self._process.wait()
        for pipe in filter(None, (self._process.stdin, self._process.stdout)):
            with suppress(OSError):
                pipe.close()


def main(parent_pid: int) -> None:
    """Respond to requests until the parent closes the pipe."""
    die_with_parent(parent_pid)
    fork_by_default()
    requests = os.fdopen(take_input(), "rb")
    responses = os.fdopen(take_output(), "wb")
    # A forked worker that kept the pipe open would hide a crash of this process.
    call_in_forked_children(partial(os.dup2, 2, responses.fileno(), inheritable=False))
    for response in map(Responder(), requests):
        sys.stdout.flush()
        responses.write(response)
        responses.flush()


if __name__ == "__main__":
    main(int(sys.argv[1]))
