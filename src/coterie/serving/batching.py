"""Runs models on all requests that wait: no timer delays a batch.

While the model computes, requests arrive; the next batch is all of them. So batches grow with the
load, and a single client never waits for others. Batches are computed in a thread of their own,
except those so quick that handing them over would cost more than they do.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections import defaultdict, deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.errors import CoterieError
from coterie.serving.figures import ServingFigures
from coterie.serving.model import Arrays, ServedModel, has_steady_cost

Outputs = dict[str, NDArray[Any]]

SPEED_DECAY = 0.9  # by how much each batch lowers the weight of earlier ones
QUICK_S = 0.002  # the longest batch for which the event loop may stand still


class Overloaded(CoterieError):
    """More requests wait than can be answered in time."""

    def __init__(self, wait_s: float, max_wait_s: float) -> None:
        self.retry_after_s = max(1, math.ceil(wait_s - max_wait_s))
        super().__init__(
            f"expected at most {max_wait_s:g} s of waiting work, found {wait_s:.1f} s; "
            f"try again in {self.retry_after_s} s"
        )


@dataclass(slots=True, eq=False)
class _Request:
    model: ServedModel
    inputs: Arrays
    num_rows: int
    batch_key: Hashable  # requests with the same one can share a batch
    answer: asyncio.Future[Outputs]
    result: Outputs | Exception | None = None


class Batcher:
    """Answers requests in batches; its public methods belong to one event loop."""

    def __init__(self, figures: ServingFigures, max_rows: int, max_wait_s: float) -> None:
        self._figures, self._max_rows, self._max_wait_s = figures, max_rows, max_wait_s
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[_Request] = deque()
        self._recent_rows = self._recent_s = 0.0
        self._is_gathering = False
        self._quick_key: Hashable = None  # of the last batches, if they were quick
        self._quick_rows = 0  # of the largest of those
        self._computing = threading.Lock()
        self._wake_ups: SimpleQueue[bool] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="model", daemon=True)
        self._thread.start()

    def predict(self, model: ServedModel, inputs: Arrays) -> asyncio.Future[Outputs]:
        """The model's outputs for inputs that fit it; raises Overloaded at once.

        The future raises what the model raised.
        """
        wait_s = self._figures.num_waiting_rows * self._recent_s / max(self._recent_rows, 1)
        if wait_s > self._max_wait_s:
            raise Overloaded(wait_s, self._max_wait_s)
        num_rows, batch_key = _batch_key(model, inputs)
        request = _Request(model, inputs, num_rows, batch_key, self._loop.create_future())
        self._figures.num_waiting_rows += num_rows
        self._waiting.append(request)
        if not self._is_gathering:
            self._is_gathering = True
            self._loop.call_soon(self._gather, 0)
        return request.answer

    def close(self) -> None:
        """Let the thread end after the requests that wait."""
        self._wake_ups.put(False)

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
            self._answer(group)
        return requests, time.perf_counter() - start_s

    def _take_batch(self) -> list[_Request]:
        """The requests that wait longest: one, and others up to the largest batch."""
        requests, num_rows = [self._waiting.popleft()], 0
        while self._waiting:
            num_rows += requests[-1].num_rows
            if num_rows + self._waiting[0].num_rows > self._max_rows:
                break
            requests.append(self._waiting.popleft())
        return requests

    def _answer(self, requests: Sequence[_Request]) -> None:
        """Set the results of requests that share a batch."""
        try:
            inputs = {
                name: _joined([request.inputs[name] for request in requests])
                for name in requests[0].inputs
            }
            outputs = self._predict_rows(requests[0].model, inputs)
            _split(outputs, requests)
        except Exception as error:
            if len(requests) == 1:
                requests[0].result = error
                return
            for request in requests:  # one of them may be at fault; the others get their answers
                self._answer([request])

    def _predict_rows(self, model: ServedModel, inputs: Outputs) -> Outputs:
        """The outputs for all rows, of which the model gets no more than fit a batch."""
        num_rows = len(next(iter(inputs.values())))
        if num_rows <= self._max_rows or not _is_batchable(model):
            return model.predict(inputs)
        parts = [
            model.predict({n: a[start : start + self._max_rows] for n, a in inputs.items()})
            for start in range(0, num_rows, self._max_rows)
        ]
        return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}

    def _deliver(self, requests: Sequence[_Request], seconds: float) -> None:
        """Hand the results to those who wait; in the event loop."""
        num_rows = sum(request.num_rows for request in requests)
        self._figures.add_batch(num_rows, seconds)
        self._recent_rows = SPEED_DECAY * self._recent_rows + num_rows
        self._recent_s = SPEED_DECAY * self._recent_s + seconds
        self._note_speed(requests, num_rows, seconds)
        for request in requests:
            if request.answer.done():  # its client has left
                continue
            if isinstance(request.result, Exception):
                request.answer.set_exception(request.result)
            elif request.result is not None:
                request.answer.set_result(request.result)

    def _note_speed(self, requests: Sequence[_Request], num_rows: int, seconds: float) -> None:
        """Remember which batches are quick."""
        first = requests[0]
        is_like_first = all(
            request.batch_key == first.batch_key and not isinstance(request.result, Exception)
            for request in requests
        )
        if seconds > QUICK_S or not is_like_first or not has_steady_cost(first.model):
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


def _is_batchable(model: ServedModel) -> bool:
    return model.inputs[0].shape[:1] == (-1,)


def _batch_key(model: ServedModel, inputs: Arrays) -> tuple[int, Hashable]:
    """The number of rows, and what the requests of a batch have in common."""
    key: list[Hashable] = [id(model)]
    num_rows = None
    for array in inputs.values():
        shape = array.shape
        if not shape or num_rows not in (None, shape[0]):
            return 1, object()
        num_rows = shape[0]
        key.append(shape[1:])
    return (num_rows, tuple(key)) if num_rows and _is_batchable(model) else (1, object())


def _groups(requests: Sequence[_Request]) -> list[list[_Request]]:
    """The requests, those that can share a batch together."""
    groups: defaultdict[Hashable, list[_Request]] = defaultdict(list)
    for request in requests:
        groups[request.batch_key].append(request)
    return list(groups.values())


def _split(outputs: Outputs, requests: Sequence[_Request]) -> None:
    """Give each request its rows of the outputs."""
    if len(requests) == 1:
        requests[0].result = outputs
        return
    num_rows = sum([request.num_rows for request in requests])
    if any(len(array) != num_rows for array in outputs.values()):
        raise ValueError("the model gave no output for each row")
    start, named = 0, list(outputs.items())
    for request in requests:
        stop = start + request.num_rows
        request.result = result = {}
        for name, array in named:
            result[name] = array[start:stop]
        start = stop
