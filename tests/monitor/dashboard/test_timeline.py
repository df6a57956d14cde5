"""The history of agents is bounded, and no second is lost."""

import pytest

from coterie.monitor.dashboard.agents import MAX_INTERVALS, Timeline


@pytest.mark.parametrize("round_s", [0.01, 7.0, 3600.0])
def test_rounds_of_any_length_leave_no_gaps_and_add_up(round_s):
    timeline = Timeline()
    for number in range(1, 301):
        timeline.add("fast", number * round_s, 0.3 * round_s, 0.7 * round_s)
        timeline.add("slow", number * round_s, 0.9 * round_s, 0.1 * round_s)
    assert len(timeline.intervals) <= MAX_INTERVALS
    assert all(each == pytest.approx({"fast": 0, "slow": 0.6}) for each in timeline.delays())
    assert timeline.seconds()["fast"] == pytest.approx(
        {"computing": 90 * round_s, "synchronising": 30 * round_s, "waiting": 180 * round_s}
    )
