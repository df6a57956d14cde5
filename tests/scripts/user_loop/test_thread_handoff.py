from __future__ import annotations

import pytest

from coterie.scripts.user_loop.thread_handoff import EndRequest, StepRequest, ThreadHandoff
from coterie.training.user_loop import LoopEnded


def test_one_of_two_threads_runs_at_a_time() -> None:
    handoff, order = ThreadHandoff(), []

    def run_loop() -> None:
        for number in range(3):
            order.append(("asked", number))
            assert handoff.ask(StepRequest(number, ([number],))) == 10 * number

    request = handoff.start_worker(run_loop)
    for number in range(3):
        assert request == StepRequest(number, ([number],))
        order.append(("answered", number))
        request = handoff.answer(10 * number)
    assert request == EndRequest(is_abrupt=True)
    assert handoff.is_finished
    assert order == [(word, n) for n in range(3) for word in ("asked", "answered")]


def test_an_answer_that_is_an_error_is_raised_in_the_worker() -> None:
    handoff, raised = ThreadHandoff(), []

    def run_loop() -> None:
        with pytest.raises(LoopEnded):
            handoff.ask(StepRequest(0, ([0],)))
        raised.append("raised")

    handoff.start_worker(run_loop)
    assert handoff.answer(LoopEnded("the loop has ended")) == EndRequest(is_abrupt=True)
    assert raised == ["raised"]


def test_a_worker_s_error_reaches_the_waiting_loop() -> None:
    def run_loop() -> None:
        raise ZeroDivisionError

    request = ThreadHandoff().start_worker(run_loop)
    assert isinstance(request, EndRequest)
    assert isinstance(request.error, ZeroDivisionError)
