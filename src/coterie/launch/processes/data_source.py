"""The process that loads a job's data and responds to requests for its samples.

It runs as `python -m coterie.launch.processes.data_source JOB_FILE PID`, where PID is the
coordinator. With a third argument, its input is a socket, which also carries the responses.
"""

from __future__ import annotations

import math
import os
import runpy
import signal
import sys
import threading
import traceback
from queue import PriorityQueue
from typing import IO, NamedTuple, NoReturn

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from coterie.cluster.received.from_pretrained import inherit_backup_models
from coterie.cluster.transport.fetch.source_pipe import LOADED, read_message, write_message
from coterie.config.job import Job, load_job
from coterie.errors import quoted
from coterie.machine.console.standard_streams import take_input, take_output
from coterie.machine.dependencies.torch_import import reuse_freed_memory
from coterie.machine.limits.resources import granted_cores
from coterie.machine.processes.parent_process import die_with_parent
from coterie.machine.processes.python_command import allow_imports_from_working_folder
from coterie.machine.processes.start_method import fork_by_default
from coterie.scripts.user_loop.api import current_agent
from coterie.scripts.user_loop.main_module import as_main
from coterie.scripts.user_loop.state.script_seeds import ScriptSeeds
from coterie.tasks.building.kinds import load_task_data
from coterie.tasks.datasets.passes import get_rng_states, set_rng_states
from coterie.tasks.sharing.codec import decode, encode
from coterie.tasks.sharing.loading import LoadedData, Read, loading_with
from coterie.tasks.sharing.source import SampleSource

MAX_THREADS = 8
TOO_LATE = (
    "Move every call of `coterie.shared_dataset` before `coterie.join()`, `init_process_group()` "
    "and any training."
)


class _TrainingBegan(BaseException):
    """Ends a script, even if it catches exceptions."""


class _Request(NamedTuple):
    is_prefetch: bool  # Requests that a step waits for go first.
    number: int
    key: str
    body: bytes


_END = _Request(False, LOADED, "", b"")


class SourceServer:
    """Responds to the requests in a pipe. Users' datasets are read only by the calling thread."""

    def __init__(self, requests: IO[bytes], responses: IO[bytes], num_threads: int) -> None:
        self.source = SampleSource()
        self._requests = requests
        self._responses = responses
        self._num_threads = num_threads
        self._writing = threading.Lock()
        self._has_started = False
        self._in_order = PriorityQueue[_Request]()
        self._in_threads = PriorityQueue[_Request]()

    def serve(self, is_complete: bool) -> None:
        """Serve until data is requested that may still be loaded, or until the pipe closes."""
        if not self._has_started:
            self._has_started = True
            self._send(LOADED, b"")
            for work in (self._receive, *[self._serve_in_thread] * self._num_threads):
                threading.Thread(target=work, daemon=True).start()
        while (request := self._in_order.get()) is not _END:
            if not is_complete and request.key not in self.source.descriptions:
                self._in_order.put(request)
                return
            self._send(request.number, self.source.respond(request.body))
        os._exit(0)

    def _receive(self) -> None:
        try:
            while (message := read_message(self._requests)) is not None:
                self._enqueue(*message)
        finally:
            self._in_order.put(_END)

    def _enqueue(self, number: int, body: bytes) -> None:
        try:
            fields = decode(body)
            request = _Request(bool(fields.get("is_prefetch")), number, str(fields["key"]), body)
            allows_threads = self.source.allows_threads(fields)
        except Exception as error:
            self._send(number, encode({"error": f"The request is invalid: {quoted(error)}"}))
        else:
            (self._in_threads if allows_threads else self._in_order).put(request)

    def _serve_in_thread(self) -> None:
        try:
            while True:
                request = self._in_threads.get()
                self._send(request.number, self.source.respond(request.body))
        finally:  # The coordinator restarts this process, and repeats its requests.
            traceback.print_exc()
            os._exit(1)

    def _send(self, number: int, response: bytes) -> None:
        with self._writing:
            write_message(self._responses, number, response)

    def load_and_serve(self, key: str, read: Read) -> LoadedData:
        """Pause a script after it has created a dataset, until an agent needs a later one."""
        data = self.source.load(key, read)
        states = get_rng_states()
        self.serve(is_complete=False)
        set_rng_states(states)
        return data


def _run_script(job: Job, server: SourceServer) -> None:
    def stop(*_: object) -> NoReturn:
        raise _TrainingBegan

    assert job.script is not None
    current_agent.set(stop)
    register_optimizer_step_pre_hook(stop)
    path = job.script.locate(job.root)
    seeds = ScriptSeeds(job.seed, "")
    with as_main(path, job.script.args), seeds.common(), loading_with(server.load_and_serve):
        runpy.run_path(str(path), run_name="__main__")


def main(job_file: str, coordinator_pid: str, has_socket: str = "") -> None:
    """Load the data, and serve it until the coordinator ends."""
    die_with_parent(int(coordinator_pid))
    allow_imports_from_working_folder()
    fork_by_default()
    for number in (signal.SIGINT, signal.SIGTERM):  # Agents need samples for their last steps.
        signal.signal(number, lambda *_: None)
    requests = take_input()
    responses = os.dup(requests) if has_socket else take_output()
    num_threads = min(MAX_THREADS, math.ceil(granted_cores()))
    server = SourceServer(os.fdopen(requests, "rb"), os.fdopen(responses, "wb"), num_threads)
    torch.set_flush_denormal(True)  # as agents do
    reuse_freed_memory()
    inherit_backup_models()
    job = load_job(job_file)
    try:
        if job.script is None:
            with loading_with(server.source.load):
                load_task_data(job)
        else:
            _run_script(job, server)
    except _TrainingBegan:
        server.source.failure = TOO_LATE
    except (Exception, SystemExit) as error:
        traceback.print_exc()
        remedy = f" {TOO_LATE}" if job.script else ""
        server.source.failure = f"{quoted(error).rstrip('.')}.{remedy}"
    server.serve(is_complete=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
