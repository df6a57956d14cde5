"""Runs the process that reads shared data, and passes the agents' requests to it.

A separate process has its own random state, never waits for a training step, and also exists when
no agent runs on this machine.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from coterie.config.job import Job
from coterie.errors import TrainingError
from coterie.machine.child_process import (
    RestartCounter,
    describe_exit,
    kill_and_wait,
    start_process,
)
from coterie.transport.fetch.broker import FetchBroker
from coterie.transport.fetch.source_pipe import SAMPLES_SERVICE, read_message, write_message

LOG_FILE = "data-source.log"
LOADING_S = 1.0  # An agent is told this often that the source is still loading.


class DataSourceProcess:
    """The data source of a run, which is restarted if it dies."""

    def __init__(self, run_folder: Path) -> None:
        self._run_folder = run_folder
        self._popen: subprocess.Popen[bytes] | None = None
        self._starts = RestartCounter(time.monotonic(), num_starts=0)
        self._has_loaded = threading.Event()
        self._failure = ""
        self._is_closed = False

    def offer(self, job: Job, broker: FetchBroker) -> None:
        """Provide the job's samples."""
        # A script is run only once an agent asks for its data, and a pool may have one machine.
        if job.script is None and not job.agents.in_pool:
            self._start()
        broker.provide(SAMPLES_SERVICE, self.respond)

    def _start(self) -> None:
        command = [sys.executable, "-m", "coterie.launch.processes.data_source"]
        command += [str(self._run_folder / "job.yaml"), str(os.getpid())]
        # Local agents use the same hash seed, which decides the order of sets.
        env = {"PYTHONHASHSEED": "0", **os.environ, "OMP_NUM_THREADS": "1"}
        with (self._run_folder / LOG_FILE).open("ab") as log:
            self._popen = popen = start_process(
                command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log
            )
        self._starts.record_start(time.monotonic())
        self._has_loaded.clear()

        def await_loading() -> None:
            assert popen.stdout is not None
            read_message(popen.stdout)
            self._has_loaded.set()

        threading.Thread(target=await_loading, daemon=True).start()

    def respond(self, agent: str, request: bytes) -> bytes:
        """Return the source's response, or an empty one if the agent should ask again."""
        if self._failure:
            raise TrainingError(self._failure)
        if self._is_closed:  # The next coordinator may respond.
            return b""
        if self._popen is None:
            self._start()
        if not self._has_loaded.wait(LOADING_S):
            return b""
        popen = self._popen
        assert popen is not None and popen.stdin and popen.stdout  # noqa: PT018
        with suppress(OSError):
            write_message(popen.stdin, request)
            if response := read_message(popen.stdout):
                self._starts.record_progress()
                return response
        with suppress(OSError), popen:  # This closes its pipes.
            kill_and_wait(popen)
        self._popen = None
        if not self._starts.record_exit(time.monotonic()):
            self._failure = (
                "The process that reads the shared data failed several times in a row "
                f"({describe_exit(popen.wait())}). See {LOG_FILE} in the run's folder."
            )
        return b""

    def close(self) -> None:
        """End the process."""
        self._is_closed = True
        if (popen := self._popen) is not None:
            kill_and_wait(popen)
