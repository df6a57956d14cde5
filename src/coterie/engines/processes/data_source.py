"""Runs the process that reads shared data, and passes the agents' requests to it.

A separate process has its own random state, never waits for a training step, and also exists when
no agent runs on this machine.
"""

from __future__ import annotations

import itertools
import os
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.cluster.transport.fetch.source_pipe import (
    LOADED,
    SAMPLES_SERVICE,
    read_message,
    write_message,
)
from coterie.config.job import Job
from coterie.errors import TrainingError
from coterie.machine.processes.child_process import (
    NO_PID,
    RestartCounter,
    describe_exit,
    kill_and_wait,
)
from coterie.machine.processes.fork_client import (
    ForkedProcess,
    ForkServer,
    ModuleCommand,
    agent_environment,
)
from coterie.machine.processes.signals import SIGKILL

LOG_FILE = "data-source.log"
POLL_S = 0.05
LOADING_S = 1.0  # An agent is told this often that the source is still loading.
MAX_OPEN_REQUESTS = 256  # The source decides their order, and others wait in the broker.


class SourcePipes:
    """The pipes to one process, in which the requests of many threads can be open at once."""

    def __init__(
        self, requests: IO[bytes], responses: IO[bytes], has_started: Callable[[], bool]
    ) -> None:
        self.has_loaded = threading.Event()  # It is also set when the process has ended.
        self._requests = requests
        self._numbers = itertools.count(LOADED + 1)
        self._open: dict[int, Future[bytes]] = {}
        self._writing = threading.Lock()
        threading.Thread(target=self._receive, args=(responses, has_started), daemon=True).start()

    def request(self, body: bytes) -> bytes:
        """Return the response, which is empty if the process has ended."""
        response = Future[bytes]()
        try:
            with self._writing:
                self._open[number := next(self._numbers)] = response
                write_message(self._requests, number, body)
        except OSError, ValueError:
            return b""
        return response.result()

    def _receive(self, responses: IO[bytes], has_started: Callable[[], bool]) -> None:
        while not has_started():
            time.sleep(POLL_S)
        with suppress(OSError), responses:
            while (message := read_message(responses)) is not None:
                self.has_loaded.set()
                if (response := self._open.pop(message[0], None)) is not None:
                    response.set_result(message[1])
        with self._writing, suppress(OSError):
            self._requests.close()
        self.has_loaded.set()
        while self._open:
            self._open.popitem()[1].set_result(b"")


class DataSourceProcess:
    """The data source of a run, which is restarted if it dies."""

    def __init__(self, run_folder: Path, fork_server: ForkServer | None = None) -> None:
        self._fork_server = fork_server
        self._run_folder = run_folder
        self._popen: subprocess.Popen[bytes] | ForkedProcess | None = None
        self._starts = RestartCounter(time.monotonic(), num_starts=0)
        self._lock = threading.RLock()
        self._failure = ""
        self._is_closed = False

    def offer(self, job: Job, broker: FetchBroker) -> None:
        """Provide the job's samples."""
        # A script is run only once an agent asks for its data, and a pool may have one machine.
        if job.script is None and not job.agents.in_pool:
            self._start()
        broker.provide(SAMPLES_SERVICE, self.respond, MAX_OPEN_REQUESTS)

    def _start(self) -> None:
        words = ["coterie.launch.processes.data_source", str(self._run_folder / "job.yaml")]
        words.append(str(os.getpid()))
        # Local agents use the same hash seed, which decides the order of sets.
        env = {**agent_environment(), "OMP_NUM_THREADS": "1"}
        log_path = self._run_folder / LOG_FILE
        popen: subprocess.Popen[bytes] | ForkedProcess
        requests: Any
        responses: Any
        if self._fork_server is None:
            popen = ModuleCommand(words, env, log_path).spawn(subprocess.PIPE, subprocess.PIPE)
            requests, responses = popen.stdin, popen.stdout
        else:  # A forked process prints to its log, so it responds through its input.
            ours, theirs = socket.socketpair()
            with ours, theirs:
                module = ModuleCommand([*words, "socket"], env, log_path)
                popen = module.start(self._fork_server, theirs.fileno())
                requests, responses = ours.makefile("wb"), ours.makefile("rb")
        self._popen = popen
        self._starts.record_start(time.monotonic())
        self._pipes = SourcePipes(requests, responses, lambda: self._has_started(popen))

    def _has_started(self, popen: subprocess.Popen[bytes] | ForkedProcess) -> bool:
        with self._lock:  # Polling starts a new interpreter if the fork server has refused.
            return popen.pid != NO_PID or popen.poll() is not None

    def respond(self, agent: str, request: bytes) -> bytes:
        """Return the source's response, or an empty one if the agent should ask again."""
        with self._lock:
            if self._failure:
                raise TrainingError(self._failure)
            if self._is_closed:  # The next coordinator may respond.
                return b""
            if self._popen is None:
                self._start()
            popen, pipes = self._popen, self._pipes
        assert popen is not None
        if not pipes.has_loaded.wait(LOADING_S):
            return b""
        response = pipes.request(request)
        with self._lock:
            if self._popen is popen and response:
                self._starts.record_progress()
            elif self._popen is popen:  # Otherwise another request has noticed its end.
                self._record_exit(popen)
        return response

    def _record_exit(self, popen: subprocess.Popen[bytes] | ForkedProcess) -> None:
        with suppress(OSError):
            kill_and_wait(popen)
        self._popen = None
        if not self._starts.record_exit(time.monotonic()):
            self._failure = (
                "The process that reads the shared data failed several times in a row "
                f"({describe_exit(popen.poll() or -SIGKILL)}). See {LOG_FILE} in the run's folder."
            )

    def close(self) -> None:
        """End the process."""
        with self._lock:
            self._is_closed = True
            if (popen := self._popen) is not None:
                kill_and_wait(popen)
