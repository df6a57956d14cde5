"""Batches are what waits; each request gets its own rows, whatever happens to the others."""

from __future__ import annotations

import asyncio
import threading
from itertools import count

import numpy as np
import pytest

from coterie.data.samples.arrays import TensorSpec
from coterie.machine.processes.watchdog import MIN_BUSY_S, Watchdog
from coterie.serving import batching
from coterie.serving.batching import Batcher, Overloaded
from coterie.serving.figures import ServingFigures
from tests.support.asgi import SumModel


def rows(*values):
    return {"input": np.array([[value, 0, 0] for value in values], np.float32)}


def answers(model, requests, max_rows=64, max_wait_s=10.0):
    """The first output of each request, or its error."""

    async def ask():
        batcher = Batcher(ServingFigures(), max_rows, max_wait_s)
        futures = [batcher.predict(model, inputs) for inputs in requests]
        results = await asyncio.gather(*futures, return_exceptions=True)
        batcher.close()
        return [r if isinstance(r, Exception) else r["output"][:, 0].tolist() for r in results]

    return asyncio.run(ask())


def test_requests_that_come_together_share_a_batch_and_get_their_own_rows():
    model = SumModel()
    assert answers(model, [rows(1), rows(2, 3), rows(4)]) == [[1.0], [2.0, 3.0], [4.0]]
    assert model.batch_sizes == [4]


def test_no_batch_has_more_rows_than_the_limit():
    model = SumModel()
    assert answers(model, [rows(1, 2), rows(3, 4), rows(*range(5))], max_rows=3)[2] == [
        0,
        1,
        2,
        3,
        4,
    ]
    assert model.batch_sizes == [2, 2, 3, 2]


def test_what_comes_while_the_model_computes_is_its_next_batch():
    class Waiting(SumModel):
        def predict(self, inputs):
            began.set()
            assert may_end.wait(60)
            return super().predict(inputs)

    async def ask():
        batcher = Batcher(ServingFigures(), 64, 10.0)
        first = batcher.predict(model, rows(0))
        await asyncio.to_thread(began.wait, 60)
        others = []
        for value in range(5):
            others.append(batcher.predict(model, rows(value)))
            await asyncio.sleep(0)
        may_end.set()
        await asyncio.gather(first, *others)
        batcher.close()

    began, may_end, model = threading.Event(), threading.Event(), Waiting()
    asyncio.run(ask())
    assert model.batch_sizes == [1, 5]


def test_a_request_that_fails_does_not_take_others_along():
    class Picky(SumModel):
        def predict(self, inputs):
            if (inputs["input"] < 0).any():
                raise ValueError("negative")
            return super().predict(inputs)

    first, bad, last = answers(Picky(), [rows(1), rows(-1), rows(3)])
    assert (first, str(bad), last) == ([1.0], "negative", [3.0])


def test_inputs_of_other_shapes_get_batches_of_their_own():
    model = SumModel(inputs=(TensorSpec("input", "FP32", (-1, -1)),))
    short = {"input": np.ones((1, 2), np.float32)}
    assert answers(model, [rows(1), short, rows(5)]) == [[1.0], [2.0], [5.0]]
    assert model.batch_sizes == [2, 1]


def test_more_work_than_can_be_done_in_time_is_refused_at_once():
    class Slow(SumModel):
        def predict(self, inputs):
            if is_measured.is_set():
                assert may_end.wait(60)
            return super().predict(inputs)

    async def ask():
        figures = ServingFigures()
        batcher = Batcher(figures, 2, max_wait_s=0.0)
        await batcher.predict(model, rows(1))
        is_measured.set()
        waiting = batcher.predict(model, rows(2))  # nothing waits before it
        with pytest.raises(Overloaded) as refused:
            batcher.predict(model, rows(3, 4, 5))
        fitting = batcher.predict(model, rows(5))  # it shares the next batch
        may_end.set()
        await asyncio.gather(waiting, fitting)
        batcher.close()
        return refused.value.retry_after_s, figures.num_waiting_rows

    is_measured, may_end, model = threading.Event(), threading.Event(), Slow()
    assert asyncio.run(ask()) == (1, 0)


def threads_of(requests, quick_s, monkeypatch, is_steady=True):
    """Where each of these requests is computed, when they come one after the other."""

    class Telling(SumModel):
        has_steady_cost = is_steady

        def predict(self, inputs):
            threads.append("loop" if threading.current_thread() is loop_thread else "thread")
            return super().predict(inputs)

    async def ask():
        batcher = Batcher(ServingFigures(), 64, 10.0)
        for inputs in requests:
            await batcher.predict(model, inputs)
            await asyncio.to_thread(batcher._computing.acquire)  # the thread is idle again
            batcher._computing.release()
        batcher.close()

    monkeypatch.setattr(batching, "QUICK_S", quick_s)
    threads, loop_thread, model = [], threading.current_thread(), Telling()
    asyncio.run(ask())
    return threads


def test_only_batches_like_quick_ones_are_computed_in_the_event_loop(monkeypatch):
    other_shape = {"input": np.ones((1, 2), np.float32)}
    requests = [rows(1), rows(1, 2), rows(*range(5)), rows(1), other_shape]
    assert threads_of(requests, 60, monkeypatch) == ["thread", "loop", "thread", "loop", "thread"]


@pytest.mark.parametrize(("quick_s", "is_steady"), [(0, True), (60, False)])
def test_slow_models_and_those_that_may_wait_never_stop_the_event_loop(
    monkeypatch, quick_s, is_steady
):
    assert threads_of(3 * [rows(1)], quick_s, monkeypatch, is_steady) == 3 * ["thread"]


def test_requests_of_successive_turns_share_a_batch():
    async def ask():
        batcher, futures = Batcher(ServingFigures(), 64, 10.0), []
        for value in range(5):
            futures.append(batcher.predict(model, rows(value)))
            await asyncio.sleep(0)
        await asyncio.gather(*futures)
        batcher.close()

    model = SumModel()
    asyncio.run(ask())
    assert model.batch_sizes == [5]


def seconds_until_hung(watchdog, size):
    watchdog.begin(size)
    watchdog.check()
    seconds = 0
    while not watchdog.is_hung:
        watchdog.check()
        seconds += 1
    return seconds


@pytest.mark.parametrize(
    ("earlier_s", "size", "expected_s"), [(0.01, 1, 30), (20.0, 1, 200), (1.0, 64, 640)]
)
def test_the_allowed_silence_grows_with_earlier_calls_and_the_batch(earlier_s, size, expected_s):
    watchdog = Watchdog(30.0, lambda: 0.0)
    watchdog.begin(1)
    watchdog.end(earlier_s)
    assert seconds_until_hung(watchdog, size) == expected_s
    watchdog.end(expected_s)
    watchdog.check()
    assert not watchdog.is_hung


def test_a_call_that_computes_gets_much_longer():
    assert seconds_until_hung(Watchdog(30.0, count().__next__), 1) == MIN_BUSY_S


def test_a_model_that_is_always_busy_stays_healthy():
    watchdog = Watchdog(2.0, lambda: 0.0)
    for _ in range(100):
        watchdog.begin(1)
        watchdog.check()
        assert not watchdog.is_overdue
        watchdog.end(0.1)


def test_a_long_call_that_progresses_is_not_late():
    watchdog = Watchdog(10, lambda: 0.0)
    watchdog.begin(1)
    for second in range(1000):
        watchdog.check(progress=second // 5)
        assert not watchdog.is_overdue
    for _ in range(11):
        watchdog.check(progress=200)
    assert watchdog.is_hung
