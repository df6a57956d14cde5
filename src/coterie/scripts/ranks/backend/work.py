"""The handle that `torch.distributed` returns for an operation of Coterie's backend."""

from __future__ import annotations

import copy
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from coterie.machine.dependencies.torch_internals import PrivateWorkMethods, hide_from_compiler
from coterie.scripts.ranks.backend.staging import Staging

_own_futures: weakref.WeakSet[Any] = weakref.WeakSet()


class CoterieWork(PrivateWorkMethods, dist.Work):
    """An operation in progress.

    Args:
        transfer: Completes when the results are in the staged vectors.
        staging: The tensors of the operation.
        fail: Closes the group because of an error, and returns the exception for the script.
        timeout_s: The default limit of `wait`, or None if the transfer limits itself.
    """

    def __init__(
        self,
        transfer: Future[Any],
        staging: Staging,
        fail: Callable[[Exception], Exception],
        timeout_s: float | None = None,
    ) -> None:
        dist.Work.__init__(self)
        self._staging = staging
        self._fail = fail
        self._timeout_s = timeout_s
        self._lock, self._done = threading.Lock(), threading.Event()
        self._sources: list[Any] = []  # the futures to complete
        self._error: Exception | None = None
        self._peer = -1
        # Keeping the transfer would form a cycle, and leave large tensors to the garbage collector.
        transfer.add_done_callback(self._complete)

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait for the results, or raise the error of the group."""
        if not self._done.wait(timeout.total_seconds() if timeout else self._timeout_s):
            raise self._fail(TimeoutError("the time-out has passed"))
        if error := self.exception():
            raise error
        self._staging.write_back()
        return True

    def synchronize(self) -> None:
        """Wait for the results."""
        self.wait()

    block_current_stream = synchronize

    def is_completed(self) -> bool:
        """Return whether the results are there. A failure raises, or polling would hide it."""
        return self._done.is_set() and self.wait()

    def is_success(self) -> bool:
        """Return whether the operation has not failed so far."""
        return not self._error

    def exception(self) -> Any:
        """Return the error of a failed operation, or None."""
        return copy.copy(self._error)

    def result(self) -> list[Tensor]:
        """Wait for the outputs, and return them."""
        self.wait()
        return self._staging.outputs

    def source_rank(self) -> int:
        """Return the sender of a message that has been received."""
        return self._peer

    def get_future(self) -> Any:
        """Return a future for the outputs."""
        if not self._staging.is_thread_safe:
            self.wait()
        # Only an error that a callback raises reaches C++. `set_exception` would crash DDP.
        source: Any = torch.futures.Future()
        _own_futures.add(future := source.then(lambda _: self.result()))
        with self._lock:
            if not self._done.is_set():
                self._sources.append(source)
                return future
        source.set_result(None)
        return future

    def _complete(self, transfer: Future[Any]) -> None:
        try:
            self._peer = transfer.result()
            if self._staging.is_thread_safe:
                self._staging.write_back()
        except Exception as error:
            self._error = self._fail(error)
        with self._lock:
            self._done.set()
        while self._sources:
            self._sources.pop().set_result(None)


hide_from_compiler(CoterieWork, PrivateWorkMethods)


def run_callbacks_in_order() -> None:
    """Make `then` wait for a collective, so that its callback runs in the caller's thread.

    Callbacks such as those of PowerSGD start further collectives. In a background thread, they
    would do so in a different order on each rank, and unrelated tensors could be added up.
    """

    def waiting(attach: Any) -> Any:
        def method(future: Any, callback: Any) -> Any:
            if future in _own_futures:
                future.wait()
            return attach(future, callback)

        return method

    native = type(torch.futures.Future[None]().then(id))  # a base class without a public name
    for name in ("then", "add_done_callback"):
        setattr(native, name, waiting(getattr(native, name)))
    hide_from_compiler(native)
