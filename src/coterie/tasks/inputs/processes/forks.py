"""A set of workers that were forked together, with one receiving thread for each."""

from __future__ import annotations

import atexit
import os
import queue
import threading
import weakref
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress

import psutil

from coterie.machine.processes.isolated_fork import IsolatedFork
from coterie.tasks.inputs.processes.packing import Packed, pack
from coterie.tasks.inputs.processes.worker import Worker

Outcome = Packed | int  # a response, or the exit code of the worker that should have sent it

JOIN_TIMEOUT_S = 5.0

_running: weakref.WeakSet[Forks] = weakref.WeakSet()  # Their threads keep them alive.


class Forks:
    """Gives each request to the next idle worker. It raises OSError if a fork fails."""

    def __init__(self, worker: Worker, num_workers: int) -> None:
        self.worker = worker
        self._requests = queue.SimpleQueue[tuple[Packed, Future[Outcome]] | None]()
        self._lock = threading.Lock()  # A process must not be killed after it has been collected.
        self._forks: list[IsolatedFork] = []
        self._pid = os.getpid()
        try:
            for _ in range(num_workers):
                self._forks.append(IsolatedFork(worker.serve))
        except OSError:
            if not self._forks:
                raise
        worker.watch.start()
        self._threads = [
            threading.Thread(target=self._relay, args=(fork,), name="coterie-relay", daemon=True)
            for fork in self._forks
        ]
        for thread in self._threads:
            thread.start()
        _running.add(self)

    def request(self, indices: Sequence[int], must_repeat: bool) -> Future[Outcome]:
        future = Future[Outcome]()
        self._requests.put((pack((indices, must_repeat), {}), future))
        return future

    def private_bytes(self) -> int:
        """Return the memory that the workers do not share with this process."""
        total_bytes = 0
        for fork in list(self._forks):
            with suppress(psutil.Error):
                total_bytes += psutil.Process(fork.pid).memory_full_info().uss
        return total_bytes

    def close(self) -> None:
        """Kill the workers. Their threads collect them."""
        with self._lock:
            for fork in self._forks:
                fork.kill()
        for _ in self._threads:
            self._requests.put(None)

    def end(self) -> None:
        """Close the workers and wait for their threads, unless another process owns them."""
        if os.getpid() == self._pid:
            self.close()
            for thread in self._threads:
                thread.join(JOIN_TIMEOUT_S)

    def _relay(self, fork: IsolatedFork) -> None:
        exit_code = None
        while item := self._requests.get():
            request, future = item
            if not future.set_running_or_notify_cancel():
                continue
            if exit_code is None:
                try:
                    request.send(fork.connection)
                    future.set_result(Packed.receive(fork.connection))
                    continue
                except EOFError, OSError, MemoryError, RuntimeError:
                    exit_code = self._collect(fork)
            future.set_result(exit_code)
        if exit_code is None:
            self._collect(fork)

    def _collect(self, fork: IsolatedFork) -> int:
        with self._lock:
            fork.kill()
            self._forks.remove(fork)
        return fork.wait()


@atexit.register
def _end_all() -> None:
    """A thread that is still within PyTorch when Python ends would abort the process."""
    for forks in list(_running):
        forks.end()
