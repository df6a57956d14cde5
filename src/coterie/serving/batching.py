"""Runs models on all requests that wait: no timer delays a batch.

While the model computes, requests arrive; the next batch is all of them. So batches grow with the
load, and a single client never waits for others. Batches are computed in a thread of their own,
except those so quick that handing them over would cost more than they do.
Requests share a batch only if the model's rows are known to be independent.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.errors import CoterieError, JobError
from coterie.serving.figures import ServingFigures
from coterie.serving.model import Arrays, ServedModel, batching_of, has_steady_cost
from coterie.serving.rows import Outputs, batch_axes, join_outputs, split_outputs
from coterie.serving.watchdog import CHECK_S, MIN_SILENCE_S, Watchdog, cpu_clock

_LOGGER = logging.getLogger("coterie.serving")

SILENT_WAITS = 3  # a model may be silent for this many times the longest wait
SPEED_DECAY = 0.9  # by how much each batch lowers the weight of earlier ones
QUICK_S = 0.002  # the longest batch for which the event loop may stand still


class Unavailable(CoterieError):
    """The model cannot answer a request now."""

    retry_after_s = 1


class Overloaded(Unavailable):
    """More requests wait than can be answered in time."""

    def __init__(self, wait_s: float, max_wait_s: float) -> None:
        self.retry_after_s = max(1, math.ceil(wait_s - max_wait_s))
        super().__init__(
            f"expected at most {max_wait_s:g} s of waiting work, found {wait_s:.1f} s; "
            f"try again in {self.retry_after_s} s"
        )


class Stalled(Unavailable):
    """A call of the model takes far longer than any before it."""

    def __init__(self) -> None:
        super().__init__("The model has not returned from a batch. Try again later.")


@dataclass(slots=True, eq=False)
class _Request:
    model: ServedModel
    inputs: Arrays
    num_rows: int
    batch_key: Hashable  # requests with the same one can share a batch; None runs alone
    future: asyncio.Future[Outputs]
    result: Outputs | Exception | None = None


class Batcher:
    """Answers requests in batches; its public methods belong to one event loop.

    `on_hang` gets True when the model hangs, and False if it returns after all.
    """

    def __init__(
        self,
        figures: ServingFigures,
        max_rows: int,
        max_wait_s: float,
        on_hang: Callable[[bool], object] = lambda is_hung: None,
    ) -> None:
        self._figures, self._max_rows, self._max_wait_s = figures, max_rows, max_wait_s
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[_Request] = deque()
        self._taking = threading.Lock()  # held while requests are removed from those that wait
        self._taken: Sequence[_Request] = ()  # the batch in progress
        self._rows_added = self._rows_taken = 0
        self._recent_rows = self._recent_s = 0.0
        self._is_gathering = False
        self._quick_key: Hashable = None  # of the last batches, if they were quick
        self._quick_rows = 0  # of the largest of those
        self._computing = threading.Lock()
        self._wake_ups: SimpleQueue[bool] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="model", daemon=True)
        self._thread.start()
        assert self._thread.ident is not None
        min_silence_s = max(MIN_SILENCE_S, SILENT_WAITS * max_wait_s)
        self._watchdog = Watchdog(min_silence_s, cpu_clock(self._thread.ident))
        self._on_hang, self._next_check = on_hang, self._loop.call_later(CHECK_S, self._check)

    def predict(self, model: ServedModel, inputs: Arrays) -> asyncio.Future[Outputs]:
        """The model's outputs for inputs that fit it; raises Unavailable at once.

        The future raises what the model raised, or Stalled if the model hangs.
        """
        if self._watchdog.is_overdue:
            raise Stalled
        num_rows, batch_key = _batch_key(model, inputs)
        wait_s = self._figures.num_waiting_rows * self._recent_s / max(self._recent_rows, 1)
        if wait_s > self._max_wait_s and not self._fits_next_batch(num_rows, batch_key):
            raise Overloaded(wait_s, self._max_wait_s)
        request = _Request(model, inputs, num_rows, batch_key, self._loop.create_future())
        self._figures.num_waiting_rows += num_rows
        self._rows_added += num_rows
        self._waiting.append(request)
        if not self._is_gathering:
            self._is_gathering = True
            self._loop.call_soon(self._gather, 0)
        return request.future

    def drop_abandoned(self) -> None:
        """Forget the waiting requests whose futures are done, such as by being cancelled."""
        with self._taking:
            num_rows = sum(each.num_rows for each in self._waiting if each.future.done())
            self._waiting = deque(each for each in self._waiting if not each.future.done())
        self._rows_added -= num_rows
        self._figures.num_waiting_rows -= num_rows

    def close(self) -> None:
        """Let the thread end after the requests that wait."""
        self._next_check.cancel()
        self._wake_ups.put(False)

    def _fits_next_batch(self, num_rows: int, batch_key: Hashable) -> bool:
        """Times of small batches say little about a full one, which may take no longer."""
        with self._taking:
            rows_in_progress = sum(request.num_rows for request in self._taken)
            next_rows = self._rows_added - self._rows_taken + num_rows
            return max(rows_in_progress, next_rows) <= self._max_rows and all(
                batch_key is not None and each.batch_key == batch_key for each in self._waiting
            )

    def _check(self) -> None:
        """Release the clients of a model that hangs, and report when that changes."""
        self._next_check = self._loop.call_later(CHECK_S, self._check)
        was_hung = self._watchdog.is_hung
        self._watchdog.check()
        if self._watchdog.is_hung == was_hung:
            return
        if was_hung:
            _LOGGER.warning("The model has returned, and the server takes requests again.")
        else:
            _LOGGER.error(
                "The model hangs, so the health checks fail until it returns. If it is only slow, "
                "start the server with a larger --max-wait-s."
            )
            with self._taking:
                stalled = [*self._taken, *self._waiting]
            for request in stalled:
                if not request.future.done():
                    request.future.set_exception(Stalled())
            self.drop_abandoned()
        self._on_hang(not was_hung)

    def _gather(self, num_seen: int) -> None:
        """Begin a batch once it is full, or a turn of the event loop has brought no request."""
        if num_seen < (num_waiting := len(self._waiting)) < self._max_rows:
            self._loop.call_soon(self._gather, num_waiting)
            return
        self._is_gathering = False
        if self._computing.acquire(blocking=False):
            try:
                while self._waiting and self._is_quick():
                    self._deliver(*self._compute_batch())
            finally:
                self._computing.release()
        if self._waiting:
            self._wake_ups.put(True)

    def _is_quick(self) -> bool:
        """Whether all that waits is like the quick batches before, and at most twice as much."""
        return self._figures.num_waiting_rows <= 2 * self._quick_rows and all(
            request.batch_key == self._quick_key for request in self._waiting
        )

    def _run(self) -> None:
        """The thread of the models."""
        while self._wake_ups.get():
            with self._computing:
                while self._waiting:
                    self._loop.call_soon_threadsafe(self._deliver, *self._compute_batch())

    def _compute_batch(self) -> tuple[list[_Request], float]:
        """The next requests, with their results, and the seconds that these took."""
        requests = self._take_batch()
        start_s = time.perf_counter()
        for group in _groups(requests):
            self._predict_group(group)
        return requests, time.perf_counter() - start_s

    def _take_batch(self) -> list[_Request]:
        """The requests that wait longest: one, and others up to the largest batch."""
        requests: list[_Request] = []
        num_rows = 0
        with self._taking:
            while self._waiting:
                request = self._waiting[0]
                can_share = request.batch_key is not None
                if requests and (not can_share or num_rows + request.num_rows > self._max_rows):
                    break
                requests.append(self._waiting.popleft())
                num_rows += request.num_rows
                if not can_share:
                    break
            self._taken = requests
            self._rows_taken += num_rows
        return requests

    def _predict_group(self, requests: Sequence[_Request]) -> None:
        """Set the results of requests that share a batch."""
        first = requests[0]
        try:
            inputs = {
                name: _joined([request.inputs[name] for request in requests])
                for name in first.inputs
            }
            if len(requests) == 1:
                first.result = self._predict_request(first, inputs)
                return
            outputs = self._call(first.model, inputs)
            sizes = [request.num_rows for request in requests]
            parts = split_outputs(outputs, batch_axes(first.model), sizes)
            for request, part in zip(requests, parts, strict=True):
                request.result = part
        except Exception as error:
            if len(requests) == 1:
                first.result = error
                return
            for request in requests:  # one of them may be at fault; the others get their answers
                self._predict_group([request])

    def _predict_request(self, request: _Request, inputs: Outputs) -> Outputs:
        """The outputs for all rows, predicted a batch at a time where that is possible."""
        model = request.model
        if request.num_rows <= self._max_rows or not _is_divided(model, self._max_rows):
            return self._call(model, inputs)
        parts = []
        for start in range(0, request.num_rows, self._max_rows):
            if request.future.done():
                raise Unavailable("The client has left.")
            rows = {name: array[start : start + self._max_rows] for name, array in inputs.items()}
            parts.append(self._call(model, rows))
        return join_outputs(parts, batch_axes(model))

    def _call(self, model: ServedModel, inputs: Outputs) -> Outputs:
        watchdog = self._watchdog
        watchdog.longest_s = watchdog.longest_s or batching_of(model).call_s
        watchdog.begin(sum([array.size for array in inputs.values()]))
        start_s = time.perf_counter()
        try:
            return model.predict(inputs)
        except (SystemExit, StopIteration) as error:  # a future cannot carry them
            raise RuntimeError(repr(error)) from error
        finally:
            watchdog.end(time.perf_counter() - start_s)

    def _deliver(self, requests: Sequence[_Request], seconds: float) -> None:
        """Hand the results to those who wait; in the event loop."""
        with self._taking:
            if self._taken is requests:
                self._taken = ()
        if not requests:  # they were abandoned just before the batch began
            return
        num_rows = sum(request.num_rows for request in requests)
        self._figures.add_batch(num_rows, seconds)
        self._recent_rows = SPEED_DECAY * self._recent_rows + num_rows
        self._recent_s = SPEED_DECAY * self._recent_s + seconds
        self._note_speed(requests, num_rows, seconds)
        for request in requests:
            if request.future.done():  # its client has left
                continue
            if isinstance(request.result, Exception):
                request.future.set_exception(request.result)
            elif request.result is not None:
                request.future.set_result(request.result)

    def _note_speed(self, requests: Sequence[_Request], num_rows: int, seconds: float) -> None:
        """Remember which batches are quick."""
        first = requests[0]
        is_like_first = all(
            request.batch_key == first.batch_key and not isinstance(request.result, Exception)
            for request in requests
        )
        is_steady = first.batch_key is not None and has_steady_cost(first.model)
        if seconds > QUICK_S or not is_like_first or not is_steady:
            self._quick_rows = 0
        elif first.batch_key == self._quick_key:
            self._quick_rows = max(self._quick_rows, num_rows)
        else:
            self._quick_key, self._quick_rows = first.batch_key, num_rows


def _joined(arrays: Sequence[NDArray[Any]]) -> NDArray[Any]:
    """As np.concatenate, which would hand the interpreter to the event loop after each array.

    >>> _joined([np.ones((1, 2)), np.zeros((1, 2))]).tolist()
    [[1.0, 1.0], [0.0, 0.0]]
    """
    first = arrays[0]
    is_alike = len({each.dtype for each in arrays}) == 1
    if len(arrays) == 1 or first.dtype.hasobject or not first.size or not is_alike:
        return np.concatenate(arrays)
    contiguous: list[Any] = [*map(np.ascontiguousarray, arrays)]  # buffers, unknown to their stubs
    data = bytearray().join(contiguous)
    return np.frombuffer(data, first.dtype).reshape(-1, *first.shape[1:])


def _is_divided(model: ServedModel, max_rows: int) -> bool:
    """Whether a request of more than a batch is divided; JobError if it cannot run at all."""
    batching = batching_of(model)
    if not batching.obstacle:
        return True
    if batching.is_coupled or all(spec.datatype != "BYTES" for spec in model.inputs):
        return False
    # The size of a body does not limit the memory that its texts or images take once prepared.
    if all(spec.batch_axis is not None and spec.shape.count(-1) == 1 for spec in model.outputs):
        return True
    raise JobError(
        f"This model takes at most {max_rows} samples in a request, because {batching.obstacle}. "
        "Send fewer, or start the server with a larger --max-batch."
    )


def _batch_key(model: ServedModel, inputs: Arrays) -> tuple[int, Hashable]:
    """The number of rows, and what the requests of a batch have in common; None runs alone."""
    key: list[Hashable] = [id(model)]
    num_rows = None
    for name, array in inputs.items() if len(inputs) == 1 else sorted(inputs.items()):
        shape = array.shape
        if not shape or num_rows not in (None, shape[0]):
            return 1, None
        num_rows = shape[0]
        key.append((name, shape[1:]))
    if not num_rows or model.inputs[0].shape[:1] != (-1,):
        return 1, None
    return num_rows, None if batching_of(model).obstacle else tuple(key)


def _groups(requests: Sequence[_Request]) -> list[list[_Request]]:
    """The requests, those that can share a batch together."""
    groups: defaultdict[Hashable, list[_Request]] = defaultdict(list)
    for request in requests:
        groups[request.batch_key].append(request)
    return list(groups.values())
