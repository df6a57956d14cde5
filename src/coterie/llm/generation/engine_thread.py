"""Runs a generation engine in its own thread, so that any thread can submit requests."""

from __future__ import annotations

import functools
import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass
from queue import SimpleQueue
from typing import TYPE_CHECKING

from coterie.errors import Unavailable
from coterie.llm.generation.request import Output, Request
from coterie.machine.dependencies.openmp import release_workers

if TYPE_CHECKING:
    from coterie.llm.generation.base_engine import BaseEngine

Deliver = Callable[[Output | Exception], object]

STOPPED = "The model has stopped. Send the request again."
_LOGGER = logging.getLogger("coterie.serving")


@dataclass(eq=False)
class _Submission:
    request: Request
    deliver: Deliver
    id: int | None = None  # set once the engine has the request


class EngineThread:
    """Steps an engine while it has requests, and refuses more than it can queue."""

    def __init__(self, engine: BaseEngine, max_waiting: int = 64) -> None:
        self.num_steps = 0
        self._engine = engine
        self._max_requests = engine.max_running + max_waiting
        self._is_aborted = False
        self._lock = threading.Lock()  # for the next two attributes
        self._open: set[_Submission] = set()
        self._is_closed = False
        self._commands: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._started: dict[int, _Submission] = {}
        self._thread = threading.Thread(target=self._run, name="generation", daemon=True)
        release_workers()  # The new thread gets its own.
        self._thread.start()

    @property
    def thread_id(self) -> int:
        """The identifier of the thread, for reading its CPU time."""
        assert self._thread.ident is not None
        return self._thread.ident

    @property
    def num_requests(self) -> int:
        """The number of requests that are running or waiting."""
        return len(self._open)

    def submit(self, request: Request, deliver: Deliver) -> Callable[[], None]:
        """Queue a request, and return a function that cancels it.

        The engine's thread calls `deliver` with each output, or with an error that ends the
        request. `deliver` must not block.

        Raises:
            InvalidRequest: If the model cannot answer the request.
            Unavailable: If too many requests are waiting, or the engine cannot run.
        """
        if outage := self._engine.outage:
            raise Unavailable(outage)
        self._engine.limits.check(request)
        submission = _Submission(request, deliver)
        with self._lock:
            if self._is_closed:
                raise Unavailable(STOPPED)
            if len(self._open) >= self._max_requests:
                raise Unavailable(
                    f"The server is overloaded: it has {len(self._open)} requests already. Try "
                    "again later."
                )
            self._open.add(submission)
        self._commands.put(functools.partial(self._start, submission))
        return functools.partial(self._end, submission)

    def close(self) -> None:
        """Stop after the current forward pass. Open requests end with `Unavailable`."""
        self._is_aborted = True
        self.close_when_idle()
        self._thread.join()

    def close_when_idle(self) -> None:
        """Refuse new requests, and stop once the open ones have ended. This does not wait."""
        with self._lock:
            self._is_closed = True
        self._commands.put(lambda: None)

    def _run(self) -> None:
        try:
            while not self._is_aborted and (not self._is_closed or self._open):
                if self._engine.num_requests and self._commands.empty():
                    self._step()
                else:
                    self._commands.get()()
        finally:
            with self._lock:
                self._is_closed = True
                remaining = list(self._open)
            for submission in remaining:
                self._deliver(submission, Unavailable(STOPPED))

    def _step(self) -> None:
        for request_id, output in self._engine.step():
            self._deliver(self._started[request_id], output)
        self.num_steps += 1

    def _start(self, submission: _Submission) -> None:
        try:
            submission.id = self._engine.add(submission.request)
        except Exception as error:  # One request must not stop the thread for all others.
            self._deliver(submission, error)
        else:
            self._started[submission.id] = submission

    def _deliver(self, submission: _Submission, output: Output | Exception) -> None:
        if submission not in self._open:
            return
        if isinstance(output, Exception) or output.finish_reason is not None:
            self._end(submission)
        try:
            submission.deliver(output)
        except Exception:  # for example because the client's event loop has closed
            _LOGGER.debug("An output could not be delivered.", exc_info=True)
            self._end(submission)

    def _end(self, submission: _Submission) -> None:
        with self._lock:
            self._open.discard(submission)
        self._commands.put(functools.partial(self._forget, submission))

    def _forget(self, submission: _Submission) -> None:
        if submission.id is not None:
            self._engine.cancel(submission.id)
            self._started.pop(submission.id, None)
