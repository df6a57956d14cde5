"""Runs models in a thread of its own, on all requests that wait: no timer delays a batch.

While the model computes, requests arrive; the next batch is all of them. So batches grow with the
load, and a single client never waits for others.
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
from coterie.serving.model import Arrays, ServedModel

Outputs = dict[str, NDArray[Any]]

SPEED_DECAY = 0.9  # by how much each batch lowers the weight of earlier ones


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
        self._is_woken = False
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
        if not self._is_woken:
            # At the end of this turn of the loop, so that what arrived together is one batch.
            self._is_woken = True
            self._loop.call_soon(self._wake_ups.put, True)
        return request.answer

    def close(self) -> None:
        """Let the thread end after the requests that wait."""
        self._wake_ups.put(False)

    def _run(self) -> None:
        """The thread of the models."""
        while self._wake_ups.get():
            self._is_woken = False  # before looking, so that no later request is overlooked
            while self._waiting:
                requests = self._take_batch()
                start_s = time.perf_counter()
                for group in _groups(requests):
                    self._answer(group)
                seconds = time.perf_counter() - start_s
                self._loop.call_soon_threadsafe(self._deliver, requests, seconds)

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
        for request in requests:
            if request.answer.done():  # its client has left
                continue
            if isinstance(request.result, Exception):
                request.answer.set_exception(request.result)
            elif request.result is not None:
                request.answer.set_result(request.result)


def _joined(arrays: Sequence[NDArray[Any]]) -> NDArray[Any]:
    """As np.concatenate, which would hand the interpreter to the event loop after each array.

    >>> _joined([np.ones((1, 2)), np.zeros((1, 2))]).tolist()
    [[1.0, 1.0], [0.0, 0.0]]
    """
    first = arrays[0]
    is_alike = all(each.dtype == first.dtype for each in arrays)
    if len(arrays) == 1 or first.dtype.hasobject or not first.size or not is_alike:
        return np.concatenate(arrays)
    data = bytearray().join([np.ascontiguousarray(each).data for each in arrays])
    return np.frombuffer(data, first.dtype).reshape(-1, *first.shape[1:])


def _is_batchable(model: ServedModel) -> bool:
    return model.inputs[0].shape[:1] == (-1,)


def _batch_key(model: ServedModel, inputs: Arrays) -> tuple[int, Hashable]:
    """The number of rows, and what the requests of a batch have in common."""
    shapes = [array.shape for array in inputs.values()]
    if not _is_batchable(model) or any(shape[0] != shapes[0][0] for shape in shapes):
        return 1, object()
    return shapes[0][0], (id(model), *[shape[1:] for shape in shapes])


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
    num_rows = sum(request.num_rows for request in requests)
    if any(len(array) != num_rows for array in outputs.values()):
        raise ValueError("the model gave no output for each row")
    start = 0
    for request in requests:
        stop = start + request.num_rows
        request.result = {name: array[start:stop] for name, array in outputs.items()}
        start = stop
