"""The engine's thread, around an engine that steps only when the test allows it."""

import itertools
import queue
import threading

import pytest

from coterie.errors import Unavailable
from coterie.llm.generation.engine_thread import EngineThread
from coterie.llm.generation.request import ContextExceeded, Limits, Output, Request

PATIENCE_S = 60


class CountingEngine:
    limits, max_running, outage = Limits(8, 4), 1, ""

    def __init__(self):
        self.left, self.ids = {}, itertools.count()
        self.may_step, self.cancelled = threading.Event(), queue.SimpleQueue()

    @property
    def num_requests(self):
        return len(self.left)

    def add(self, request):
        self.left[number := next(self.ids)] = request.max_tokens or 10**9
        return number

    def cancel(self, number):
        if self.left.pop(number, None):
            self.cancelled.put(number)

    def step(self):
        assert self.may_step.wait(PATIENCE_S)
        outputs = [(n, Output(1, "a", "length" if k == 1 else None)) for n, k in self.left.items()]
        self.left = {number: left - 1 for number, left in self.left.items() if left > 1}
        return outputs


@pytest.fixture
def served():
    thread = EngineThread(engine := CountingEngine(), max_waiting=1)
    yield engine, thread
    engine.may_step.set()
    thread.close()


def test_overload_and_long_prompts_are_refused_at_once(served):
    _, thread = served
    with pytest.raises(ContextExceeded):
        thread.submit(Request((1,) * 8), print)
    cancels = [thread.submit(Request((1,)), bool) for _ in range(2)]
    with pytest.raises(Unavailable, match="overloaded"):
        thread.submit(Request((1,)), bool)
    cancels[0]()
    thread.submit(Request((1,)), bool)


def test_cancelling_and_a_failing_client_both_stop_generation(served):
    engine, thread = served
    thread.submit(Request((1,)), bool)()
    thread.submit(Request((1,)), lambda output: 1 / 0)
    engine.may_step.set()
    assert [engine.cancelled.get(timeout=PATIENCE_S) for _ in range(2)] == [0, 1]
    assert thread.num_requests == 0


def test_a_replaced_engine_finishes_its_requests(served):
    (engine, thread), outputs = served, queue.SimpleQueue()
    thread.submit(Request((1,), max_tokens=3), outputs.put)
    thread.close_when_idle()
    with pytest.raises(Unavailable, match="stopped"):
        thread.submit(Request((1,)), bool)
    engine.may_step.set()
    reasons = [outputs.get(timeout=PATIENCE_S).finish_reason for _ in range(3)]
    assert reasons == [None, None, "length"]


def test_closing_ends_open_requests_with_an_error(served):
    (engine, thread), outputs = served, []
    thread.submit(Request((1,)), outputs.append)
    engine.may_step.set()
    thread.close()
    assert isinstance(outputs[-1], Unavailable)
