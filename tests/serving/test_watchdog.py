"""A model hangs when it is silent, not when it is slow."""

from __future__ import annotations

from itertools import count

import pytest

from coterie.serving.watchdog import MIN_BUSY_S, Watchdog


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
