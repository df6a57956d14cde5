"""Passes requests from the worker's thread to the script's thread.

Only one of the two threads runs at a time, so they need no locks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any

from coterie.cluster.transport.control.messages import StopSignal
from coterie.rounds.agents.runtime.script_sigterm import script_sigterm
from coterie.training.user_loop import (
    Successor,
)


@dataclass(frozen=True)
class StepRequest:
    """Asks the script for the gradient on these positions. The response is the loss."""

    data_epoch: int
    positions: Sequence[int]  # none in an idle step
    followed_by: Successor = "next step"


@dataclass(frozen=True)
class EpochRequest:
    """Asks the script to end all earlier epochs. The response is whether it begins this one."""

    data_epoch: int


@dataclass(frozen=True)
class EndRequest:
    """Tells the script that no further requests will come. `error` is set if the worker failed."""

    error: BaseException | None = None
    is_abrupt: bool = False  # the worker has left without handing over the final weights
    signal: StopSignal | None = None  # that interrupts the script


LoopRequest = StepRequest | EpochRequest | EndRequest
StartWorker = Callable[[], LoopRequest]


class ThreadHandoff:
    """Passes requests from the worker's thread to the script's thread, and responses back.

    >>> handoff, answers = ThreadHandoff(), []
    >>> handoff.start_worker(lambda: answers.append(handoff.ask(EpochRequest(0))))
    EpochRequest(data_epoch=0)
    >>> handoff.answer(True), answers
    (EndRequest(error=None, is_abrupt=True, signal=None), [True])
    """

    def __init__(self) -> None:
        self._requests: SimpleQueue[LoopRequest] = SimpleQueue()
        self._answers: SimpleQueue[Any] = SimpleQueue()
        self.is_finished = False  # whether the worker has ended
        self.while_waiting: Callable[[Any], AbstractContextManager[object]] = nullcontext
        self.before_answer: list[Callable[[], None]] = []
        self.after_answer: list[Callable[[LoopRequest], None]] = []
        self.on_limit: Callable[[], None] = lambda: None  # when the run ends without a signal

    def ask(self, request: LoopRequest) -> Any:
        """Send a request from the worker, and return the response or raise it if it is an error."""
        self._requests.put(request)
        answer = self._answers.get()
        if isinstance(answer, Exception):
            raise answer
        return answer

    def start_worker(self, run_loop: Callable[[], object]) -> LoopRequest:
        """Start the worker in a thread, and return its first request."""

        def run() -> None:
            error: BaseException | None = None
            try:
                run_loop()
            except BaseException as raised:  # for the loop, which waits
                error = raised
            self.is_finished = True
            self._requests.put(EndRequest(error, is_abrupt=True))

        script_sigterm.hold_back()
        threading.Thread(target=run, daemon=True).start()
        return self._requests.get()

    def answer(self, answer: Any) -> LoopRequest:
        """Respond from the script's thread, and wait for the next request."""
        script_sigterm.hold_back()
        for before in self.before_answer:
            before()
        with self.while_waiting(answer):
            self._answers.put(answer)
            request = self._requests.get()
        for after in self.after_answer:
            after(request)
        if isinstance(request, EndRequest) and not (request.signal or request.is_abrupt):
            self.on_limit()
        return request
