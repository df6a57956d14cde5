"""Batches the requests that are waiting, without a timer that delays them.

The requests that arrive while the model computes form the next batch. Batches therefore grow with
the load, and a single client never waits for others. They run in a separate thread, unless they
are so quick that the hand-over would cost more than the computation.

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

from coterie.errors import JobError, Unavailable
from coterie.machine.processes.watchdog import CHECK_S, Watchdog, cpu_clock
from coterie.serving.figures import ServingFigures
from coterie.serving.models.model import Arrays, ServedModel, batching_of, has_steady_cost
from coterie.serving.rows import Outputs, batch_axes, join_outputs, split_outputs

MIN_SILENCE_S = 10.0
_LOGGER = logging.getLogger("coterie.serving")

SILENT_WAITS = 3  # A model may be silent for this many times `max_wait_s`.
SPEED_DECAY = 0.9  # the factor by which each batch discounts earlier timings
QUICK_S = 0.002  # the longest batch that may block the event loop
HANGS = (
    "The model hangs, so the health checks fail until it returns. If it is only slow, start the "
    "server with a larger --max-wait-s."
)


class Overloaded(Unavailable):
    """More requests are waiting than the model can process in time."""

    def __init__(self, wait_s: float, max_wait_s: float) -> None:
        self.retry_after_s = max(1, math.ceil(wait_s - max_wait_s))
        super().__init__(
            f"The server is overloaded: {wait_s:.1f} s of work are waiting, and the limit is "
            f"{max_wait_s:g} s. Try again in {self.retry_after_s} s."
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
    batch_key: Hashable  # Requests with equal keys can share a batch. None runs alone.
    future: asyncio.Future[Outputs]
    result: Outputs | Exception | None = None


class Batcher:
    """Runs requests in batches. Its public methods must be called from one event loop.

    `on_hang` is called with True when the model hangs, and with False if it recovers.
    """

    def __init__(
        self,
        figures: ServingFigures,
        max_rows: int,
        max_wait_s: float,
        on_hang: Callable[[bool], object] = lambda is_hung: None,
    ) -> None:
        self._figures = figures
        self._max_rows = max_rows
        self._max_wait_s = max_wait_s
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[_Request] = deque()
        self._taking = threading.Lock()  # held while requests leave the queue
        self._taken: Sequence[_Request] = ()  # the batch in progress
        self._rows_added = self._rows_taken = 0
        self._recent_rows = self._recent_s = 0.0
        self._is_gathering = False
        self._quick_key: Hashable = None  # the batch key of recent batches, if they were quick
        self._quick_rows = 0  # the size of the largest of these batches
        self._computing = threading.Lock()
        self._wake_ups: SimpleQueue[bool] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="model", daemon=True)
        self._thread.start()
        assert self._thread.ident is not None
        min_silence_s = max(MIN_SILENCE_S, SILENT_WAITS * max_wait_s)
        self._watchdog = Watchdog(min_silence_s, cpu_clock(self._thread.ident))
        self._on_hang, self._next_check = on_hang, self._loop.call_later(CHECK_S, self._check)

    @property
    def is_stalled(self) -> bool:
        """Whether requests are refused because the present batch is far slower than usual."""
        return self._watchdog.is_overdue

    def predict(self, model: ServedModel, inputs: Arrays) -> asyncio.Future[Outputs]:
        """Queue validated inputs, and return a future of the model's outputs.

        The future raises what the model raised, or `Stalled` if the model hangs.

        Raises:
            Unavailable: If the model is overloaded or has stopped responding.
        """
        if self.is_stalled:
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
        """Remove the waiting requests whose futures were cancelled or have failed."""
        with self._taking:
            num_rows = sum(each.num_rows for each in self._waiting if each.future.done())
            self._waiting = deque(each for each in self._waiting if not each.future.done())
        self._rows_added -= num_rows
        self._figures.num_waiting_rows -= num_rows

    def close(self) -> None:
        """Stop the model's thread once the waiting requests are done."""
        self._next_check.cancel()
        self._wake_ups.put(False)

    def _fits_next_batch(self, num_rows: int, batch_key: Hashable) -> bool:
        """Check whether a request fits into the next batch.

        Such a request is always accepted, because a full batch may take no longer than a small one.
        """
        with self._taking:
            rows_in_progress = sum(request.num_rows for request in self._taken)
            next_rows = self._rows_added - self._rows_taken + num_rows
            return max(rows_in_progress, next_rows) <= self._max_rows and all(
                batch_key is not None and each.batch_key == batch_key for each in self._waiting
            )

    def _check(self) -> None:
        """Fail the requests of a model that hangs, and report when it hangs or recovers."""
        self._next_check = self._loop.call_later(CHECK_S, self._check)
        was_hung = self._watchdog.is_hung
        tasks = (getattr(request.model, "hub_task", None) for request in self._taken)
        self._watchdog.check(sum(getattr(each, "num_passes", 0) for each in tasks))
        if self._watchdog.is_hung == was_hung:
            return
        if was_hung:
            _LOGGER.warning("The model has returned, and the server takes requests again.")
        else:
            _LOGGER.error(HANGS)
            with self._taking:
                stalled = [*self._taken, *self._waiting]
            for request in stalled:
                if not request.future.done():
                    request.future.set_exception(Stalled())
            self.drop_abandoned()
        self._on_hang(not was_hung)

    def _gather(self, num_seen: int) -> None:
        """Start a batch when it is full or an event loop iteration brings no new request."""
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
        """Check whether the queue is like recent quick batches, and at most twice as large."""
        return self._figures.num_waiting_rows <= 2 * self._quick_rows and all(
            request.batch_key == self._quick_key for request in self._waiting
        )

    def _run(self) -> None:
        """Compute batches in the model's thread."""
        while self._wake_ups.get():
            with self._computing:
                while self._waiting:
                    self._loop.call_soon_threadsafe(self._deliver, *self._compute_batch())

    def _compute_batch(self) -> tuple[list[_Request], float]:
        """Compute the next batch, and return its requests and duration in seconds."""
        requests = self._take_batch()
        start_s = time.perf_counter()
        for group in _groups(requests):
            self._predict_group(group)
        return requests, time.perf_counter() - start_s

    def _take_batch(self) -> list[_Request]:
        """Take the oldest request, and the following ones up to the maximum batch size."""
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
                first.result = self._predict_rows(requests, inputs)
                return
            outputs = self._predict_rows(requests, inputs)
            sizes = [request.num_rows for request in requests]
            parts = split_outputs(outputs, batch_axes(first.model), sizes)
            for request, part in zip(requests, parts, strict=True):
                request.result = part
        except Exception as error:
            if len(requests) == 1:
                first.result = error
                return
            for request in requests:  # Retry each alone, so that one bad request fails no other.
                self._predict_group([request])

    def _predict_rows(self, requests: Sequence[_Request], inputs: Outputs) -> Outputs:
        """Compute the rows of requests, in several batches if they are many or of mixed lengths."""
        model = requests[0].model
        num_rows = sum(request.num_rows for request in requests)
        groups = _by_length(model, inputs) if num_rows > 1 else None
        if groups is None:
            if num_rows <= self._max_rows or not _is_divided(model, self._max_rows):
                return self._call(model, inputs)
            groups = [[*range(num_rows)]]
        parts = []
        for group in groups:
            for start in range(0, len(group), self._max_rows):
                if all(request.future.done() for request in requests):
                    raise Unavailable("The client has left.")
                rows = group[start : start + self._max_rows]
                parts.append(self._call(model, {n: array[rows] for n, array in inputs.items()}))
        axes = batch_axes(model)
        outputs = join_outputs(parts, axes)
        if len(groups) == 1:
            return outputs
        order = np.argsort(np.concatenate(groups))
        return {name: array.take(order, axes.get(name) or 0) for name, array in outputs.items()}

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
        """Resolve the futures of a finished batch. This runs in the event loop."""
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
            self._quick_key = first.batch_key
            self._quick_rows = num_rows


def _joined(arrays: Sequence[NDArray[Any]]) -> NDArray[Any]:
    """Concatenate arrays without releasing the GIL after each one, as `np.concatenate` does.

    >>> _joined([np.ones((1, 2)), np.zeros((1, 2))]).tolist()
    [[1.0, 1.0], [0.0, 0.0]]
    """
    first = arrays[0]
    is_alike = len({each.dtype for each in arrays}) == 1
    if len(arrays) == 1 or first.dtype.hasobject or not first.size or not is_alike:
        return np.concatenate(arrays)
    # NumPy's stubs hide that arrays are buffers.
    contiguous: list[Any] = [*map(np.ascontiguousarray, arrays)]
    data = bytearray().join(contiguous)
    return np.frombuffer(data, first.dtype).reshape(-1, *first.shape[1:])


def _by_length(model: ServedModel, inputs: Arrays) -> list[list[int]] | None:
    """Return the rows of each batch of similar texts, or None if the rows stay together."""
    measure = getattr(getattr(model, "preprocessing", None), "lengths", None)
    if measure is None or batching_of(model).obstacle or not _has_fixed_outputs(model):
        return None
    from coterie.serving.inputs.text_batches import text_batches  # A front server has no torch.

    groups = text_batches(model, measure(inputs))
    return groups if len(groups) > 1 else None


def _has_fixed_outputs(model: ServedModel) -> bool:
    """Check whether each sample's outputs have the same shapes in every batch."""
    return all(spec.batch_axis is not None and spec.shape.count(-1) == 1 for spec in model.outputs)


def _is_divided(model: ServedModel, max_rows: int) -> bool:
    """Decide whether to split an oversized request, or raise `JobError` if it cannot run."""
    batching = batching_of(model)
    if not batching.obstacle:
        return True
    if batching.is_coupled or all(spec.datatype != "BYTES" for spec in model.inputs):
        return False
    # The size of a body does not limit the memory that its texts or images take once prepared.
    if _has_fixed_outputs(model):
        return True
    raise JobError(
        f"This model takes at most {max_rows} samples in a request, because {batching.obstacle}. "
        "Send fewer, or start the server with a larger --max-batch."
    )


def _batch_key(model: ServedModel, inputs: Arrays) -> tuple[int, Hashable]:
    """Return the number of rows, and a key shared by requests that can be batched.

    The key is None for a request that has to run alone.
    """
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
    """Group the requests that can share a batch."""
    groups: defaultdict[Hashable, list[_Request]] = defaultdict(list)
    for request in requests:
        groups[request.batch_key].append(request)
    return list(groups.values())
