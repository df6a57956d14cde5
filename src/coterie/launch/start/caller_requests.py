"""Calls the rewards and tools of this process when the coordinator requests it."""

from __future__ import annotations

import queue
import subprocess
import threading
from contextlib import suppress
from typing import IO

from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.named_code import THIS_PROCESS


def callers_functions(job: Job) -> list[str]:
    """Return the names of a job's rewards and tools that only a Python program can provide."""
    online = job.task.online if isinstance(job.task, LanguageModelSpec) else None
    functions = online.functions if online else ()
    return [name for name in functions if name.startswith(f"{THIS_PROCESS}:")]


def check_offered(job: Job) -> None:
    """Raise JobError if a job needs a reward or a tool that this process was not given."""
    for name in callers_functions(job):
        from coterie.llm.post_training.caller_functions import offered

        offered(name)


class CallerRequests:
    """Reads requests from the coordinator's standard output, and responds on its standard input."""

    def __init__(self) -> None:
        self._responses: IO[bytes] | None = None

    def connect(self, coordinator: subprocess.Popen[bytes]) -> None:
        """Begin to read the requests of a new coordinator. Its end interrupts a running call."""
        from coterie.llm.post_training.user_process import Responder

        def read(pipe: IO[bytes]) -> None:
            with pipe:
                for line in pipe:
                    if line.endswith(b"\n"):  # A killed process may leave half a request.
                        requests.put(line)
            responder.abandoned.set()

        self.close()
        self._responses = coordinator.stdin
        self._requests = requests = queue.SimpleQueue[bytes]()
        self._responder = responder = Responder()
        threading.Thread(target=read, args=(coordinator.stdout,), daemon=True).start()

    def serve(self, timeout_s: float) -> None:
        """Respond to the next request in this thread, if it arrives in time."""
        try:
            request = self._requests.get(timeout=timeout_s)
        except queue.Empty:
            return
        response = self._responder(request)
        assert self._responses is not None
        with suppress(OSError):  # The coordinator has ended.
            self._responses.write(response)
            self._responses.flush()

    def close(self) -> None:
        """Close the pipe to the coordinator."""
        if self._responses:
            with suppress(OSError):
                self._responses.close()
