"""Runs the user's rewards and tools in a child process on the owner's machine.

There they have a main thread, which libraries with signal-based time-outs need, and neither a long
call nor a crash stops the coordinator. Requests and responses are lines of JSON.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from coterie.errors import JobError, UserCodeError
from coterie.llm.post_training.user_code import UserCode
from coterie.machine.child_process import describe_exit, kill_group, start_process
from coterie.machine.fork_safety import call_in_forked_children
from coterie.machine.parent_process import die_with_parent
from coterie.machine.standard_streams import take_input, take_output
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.tracebacks import where_thread_stands

FIRST_REPORT_S = 30.0


class RewardError(UserCodeError):
    """A reward or a tool has failed. No weights have changed since the last complete step."""


class UserProcess:
    """Calls the methods of a `UserCode`, one at a time. Raises RewardError if it cannot load."""

    def __init__(self, root: str, rewards: Sequence[str], tools: Sequence[str]) -> None:
        self._lock = threading.Lock()
        self._process = start_process(
            [sys.executable, "-P", "-m", __name__, str(os.getpid())],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            is_detached=True,  # Ctrl-C lets the run finish its step.
        )
        try:
            self.call("load", root, rewards, tools)
        except BaseException:
            self.close()
            raise

    def call(self, method: str, *arguments: Any) -> Any:
        """Call a method and wait for its result."""
        requests = self._process.stdin
        responses = self._process.stdout
        assert requests is not None
        assert responses is not None
        with self._lock:
            line = b""
            with suppress(OSError, ValueError):
                requests.write(json.dumps([method, arguments], default=str).encode() + b"\n")
                requests.flush()
                line = responses.readline()
        if not line:
            self.close()
            raise RewardError(
                f"The process of the rewards and tools {describe_exit(self._process.wait())}. See "
                "`coterie logs` for its output, correct the functions, and resume the run."
            )
        error, result = json.loads(line)
        if error:
            raise RewardError(error)
        return result

    def close(self) -> None:
        """End the process and its children, even during a call."""
        if self._process.returncode is None:  # Afterwards, its id may belong to another process.
            kill_group(self._process)
        self._process.wait()
        for pipe in filter(None, (self._process.stdin, self._process.stdout)):
            with suppress(OSError):
                pipe.close()


class _SlowCalls:
    """Warns of a call that takes far longer than all earlier ones, and says where it stands."""

    def __init__(self) -> None:
        self._began_s: float | None = None
        self._limit_s = FIRST_REPORT_S
        self._thread_id = threading.get_ident()
        threading.Thread(target=self._watch, daemon=True).start()

    def __enter__(self) -> None:
        self._began_s = time.monotonic()

    def __exit__(self, *error: object) -> None:
        self._began_s = None

    def _watch(self) -> None:
        while True:
            time.sleep(1.0)
            began_s = self._began_s
            if began_s is not None and (seconds := time.monotonic() - began_s) > self._limit_s:
                self._limit_s, place = 2 * seconds, where_thread_stands(self._thread_id)
                text = f"Waiting for the rewards and tools at {place}, for {seconds:.0f} s so far."
                print(f"{WARNING_PREFIX}{text}", file=sys.stderr, flush=True)


def main(parent_pid: int) -> None:
    """Respond to requests until the parent closes the pipe."""
    die_with_parent(parent_pid)
    requests = os.fdopen(take_input(), "rb")
    responses = os.fdopen(take_output(), "w")
    # A forked worker that kept the pipe open would hide a crash of this process.
    call_in_forked_children(partial(os.dup2, 2, responses.fileno(), inheritable=False))
    code: UserCode | None = None
    watching = _SlowCalls()
    for method, arguments in map(json.loads, requests):
        error = ""
        result = None
        try:
            if code is None:
                code = UserCode(*arguments)
            else:
                with watching:
                    result = getattr(code, method)(*arguments)
        except JobError as failure:
            error = str(failure)
        sys.stdout.flush()
        print(json.dumps([error, result]), file=responses, flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]))
