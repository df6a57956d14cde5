from __future__ import annotations

import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate

from coterie.rounds.coordinator.stalls import StallWatch
from coterie.tracebacks import where_thread_stands


def reported_gaps(gaps_s: Iterable[int]) -> list[tuple[int, float]]:
    """Return the index of the gap and the reported seconds for each report."""
    watch, began_s, reports = StallWatch(), 0, []
    for index, end_s in enumerate(accumulate(gaps_s)):
        watch.record_step(began_s)
        reports += [(index, due) for now_s in range(began_s, end_s) if (due := watch.due(now_s))]
        began_s = end_s
    return reports


def test_a_slow_start_is_no_stall() -> None:
    assert StallWatch().due(10_000.0) is None


def test_a_regular_evaluation_is_reported_only_the_first_time() -> None:
    assert reported_gaps([100, *[1] * 500] * 12) == [(0, 30), (0, 60)]


def test_a_rare_evaluation_is_usual_once_it_has_recurred() -> None:
    assert reported_gaps([50, *[1] * 2000] * 5) == [(0, 30), (2001, 30)]


def test_a_stall_is_told_from_slow_steps() -> None:
    assert reported_gaps([20, 20, 20, 130]) == [(3, 60), (3, 120)]


def test_one_stall_does_not_hide_later_ones() -> None:
    assert reported_gaps([200, *[5] * 1000, 40])[-1] == (1001, 30)


def test_a_thread_stands_at_the_innermost_line_of_the_users_code() -> None:
    thread_id = threading.get_ident()
    with ThreadPoolExecutor(1) as pool:
        place = pool.submit(where_thread_stands, thread_id).result()
        own_place = pool.submit(where_thread_stands, pool.submit(threading.get_ident).result())
    assert place.startswith("test_stalls.py:")
    assert place.endswith(" in test_a_thread_stands_at_the_innermost_line_of_the_users_code")
    assert own_place.result().startswith("coterie/tracebacks.py:")
    assert where_thread_stands(-1) == ""
