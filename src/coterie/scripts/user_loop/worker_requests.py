"""Tracks what the worker requests of a script, from the first epoch until the run ends."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NoReturn

from coterie.cluster.transport.control.messages import StopSignal, UserLoopEnded, WireMessage
from coterie.scripts.interruption import Interruption
from coterie.scripts.user_loop.thread_handoff import (
    EndRequest,
    EpochRequest,
    LoopRequest,
    StartWorker,
    StepRequest,
    ThreadHandoff,
)
from coterie.training.user_loop import (
    LoopEnded,
)


class WorkerRequests:
    """The worker's current request, and what it means for the script."""

    def __init__(self) -> None:
        self.handoff = ThreadHandoff()
        self.interruption: Interruption | None = None  # while the script runs
        self.num_epochs = 0  # that the loop has begun
        self._request: LoopRequest | None = None
        self._is_epoch_undone = False  # whether the worker has begun an epoch ahead of the script

    def compute_gradient(self, indices: Sequence[int], data_epoch: int) -> float:
        """Compute the mean gradient on these samples, and return the loss, or NaN if unknown."""
        return float(self.handoff.ask(StepRequest(data_epoch, indices)))

    def request_epoch(self, data_epoch: int) -> bool:
        """End all earlier epochs, and return whether the script begins this one."""
        return bool(self.handoff.ask(EpochRequest(data_epoch)))

    def end(self, signal: StopSignal | None = None) -> None:
        """End or interrupt the loop, and wait until the script has finished."""
        self.handoff.ask(EndRequest(signal=signal))

    @property
    def stop_signal(self) -> StopSignal | None:
        """The signal that has stopped the run, if it has not ended for another reason."""
        return self._request.signal if isinstance(self._request, EndRequest) else None

    @property
    def is_over(self) -> bool:
        """Whether the run has ended."""
        return isinstance(self._request, EndRequest)

    @property
    def is_stopped(self) -> bool:
        """Whether the run has ended for this agent while its weights may be outdated."""
        return isinstance(self._request, EndRequest) and self._request.is_abrupt

    @property
    def is_behind(self) -> bool:
        """Whether the other agents have already finished the epoch that this script began last."""
        match self._request:
            case EpochRequest(data_epoch):
                return data_epoch > self.num_epochs
            case StepRequest(data_epoch):  # steps follow only once a loop has begun their epoch
                return data_epoch >= self.num_epochs + self._is_epoch_undone
        return False

    @property
    def request(self) -> LoopRequest | None:
        """The worker's current request."""
        return self._request

    @property
    def has_begun(self) -> bool:
        """Whether the first epoch has begun."""
        return self._request is not None

    def start_worker(self, start_worker: StartWorker) -> int:
        """Start the worker if needed, and return the number of epochs that the run has finished."""
        if self._request is None:
            self._request = start_worker()
        self._end_script_if_stopped()
        return 0 if isinstance(self._request, EndRequest) else self._request.data_epoch

    def drain_requests(self, send: Callable[[WireMessage], None]) -> None:
        """After the loop has ended, refuse all further requests until the worker ends.

        Raises the error of a worker that failed.
        """
        if not self.is_over:
            send(UserLoopEnded())
        self._refuse_requests()

    def abandon(self) -> NoReturn:
        """Train no further, and end the script once the coordinator has released this agent."""
        self._refuse_requests()
        raise SystemExit

    def _refuse_requests(self) -> None:
        while not self.handoff.is_finished:
            match self._request:
                case StepRequest():
                    self._answer_request(LoopEnded("the loop has ended"))
                case _:
                    self._request = self.handoff.answer(False)
        if isinstance(self._request, EndRequest) and self._request.error is not None:
            raise self._request.error

    def interrupt_if_stopped(self) -> None:
        """Interrupt the script of a stopped run. A resumed script continues from this place."""
        if self.interruption and (signal := self.stop_signal):
            self.interruption.deliver(signal)

    def _end_script_if_stopped(self) -> None:
        """End the script here, so that it neither evaluates nor saves unfinished weights."""
        self.interrupt_if_stopped()
        if isinstance(self._request, EndRequest) and self._request.is_abrupt:
            if self._request.error is not None:
                raise self._request.error
            print("coterie: this agent does not hold the final weights, so its script ends here.")
            raise SystemExit

    def _answer_request(self, answer: float | Exception) -> None:
        self._request = self.handoff.answer(answer)
