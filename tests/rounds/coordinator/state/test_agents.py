"""Regular heartbeats keep an agent alive; a silence far beyond its usual interval does not."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.cluster.transport.control.messages import HEARTBEAT_S
from coterie.rounds.coordinator.state.agents import (
    EVICT_AFTER_S,
    MIN_MISSED_HEARTBEATS,
    FailureDetector,
    Liveness,
)

MIN_PATIENCE_S = MIN_MISSED_HEARTBEATS * HEARTBEAT_S


def after(gaps_s: Iterable[float]) -> FailureDetector:
    """A detector after heartbeats with these intervals."""
    detector = FailureDetector(last_heard_s=0.0)
    for gap_s in gaps_s:
        detector.record(detector.last_heard_s + gap_s)
    return detector


@given(st.lists(st.floats(0.0, 10.0), max_size=40))
def test_patience_is_between_three_heartbeats_and_eviction(gaps_s):
    assert MIN_PATIENCE_S <= after(gaps_s).patience_s <= EVICT_AFTER_S


def test_irregular_heartbeats_get_more_patience_than_regular_ones():
    regular, irregular = after([2.0] * 40), after([0.1, 3.9] * 20)
    assert irregular.patience_s > 2 * regular.patience_s


def test_old_irregularities_are_forgotten():
    detector = after([0.1, 3.9] * 20)
    for _ in range(100):
        detector.record(detector.last_heard_s + 0.5)
    assert detector.patience_s == MIN_PATIENCE_S


def test_many_messages_at_once_do_not_reduce_patience():
    assert after([0.0] * 200).patience_s == MIN_PATIENCE_S


@pytest.mark.parametrize("interval_s", [0.5, 2.0, 5.0])
def test_an_agent_goes_from_alive_to_suspected_to_failed(interval_s):
    detector = after([interval_s] * 300)
    seen = [detector.liveness(detector.last_heard_s + 0.25 * tick) for tick in range(300)]
    assert list(dict.fromkeys(seen)) == [Liveness.ALIVE, Liveness.SUSPECTED, Liveness.FAILED]
    assert seen.index(Liveness.SUSPECTED) * 0.25 == pytest.approx(
        max(MIN_PATIENCE_S, interval_s), abs=1.0
    )
    assert seen.index(Liveness.FAILED) * 0.25 == EVICT_AFTER_S + 0.25


def test_an_agent_that_its_engine_cannot_see_is_lost_only_if_it_is_silent():
    detector = after([0.5] * 10)
    now_s = detector.last_heard_s
    assert detector.confirms_loss(since_s=now_s - 1.0, now_s=now_s) is False  # heard since
    assert detector.confirms_loss(since_s=now_s, now_s=now_s + 1.0) is None
    assert detector.confirms_loss(since_s=now_s, now_s=now_s + 2.0) is True


@pytest.mark.parametrize(
    ("computing_s", "round_s", "is_stuck"),
    [(9.0, 0.01, False), (11.0, 0.01, True), (49.0, 5.0, False), (51.0, 5.0, True)],
)
def test_an_agent_is_stuck_after_ten_rounds_and_at_least_ten_seconds(
    computing_s, round_s, is_stuck
):
    detector = FailureDetector(0.0)
    detector.record_computing(computing_s, now_s=60.0)
    assert detector.is_stuck(round_s) == is_stuck
