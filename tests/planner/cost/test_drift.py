"""The limit on local steps follows the measured drift."""

import pytest

from coterie.planner.cost.drift import MAX_LOAD_GROWTH, DriftMeter


def measured(*drifts, step=100):
    meter = DriftMeter()
    for drift in drifts:
        meter.add(drift, loss=2.0, load=10.0, rate=0.1, num_agents=4, step=step)
    return meter


def test_no_limit_is_known_before_a_positive_drift():
    assert measured().max_load(0.1, 100) is None
    assert measured(-0.1, 0.0).max_load(0.1, 100) is None


def test_the_limit_falls_at_once_and_rises_slowly():
    limit = measured(0.1).max_load(0.1, 100)
    assert measured(0.1, 10.0).max_load(0.1, 100) < limit / 20
    assert measured(0.1, -10.0).max_load(0.1, 100) == pytest.approx(MAX_LOAD_GROWTH * limit)


def test_an_old_limit_is_relaxed_also_at_a_constant_learning_rate():
    meter = measured(0.1)
    assert meter.max_load(0.1, 400) == pytest.approx(2 * meter.max_load(0.1, 100))


def test_a_learning_rate_of_zero_has_no_limit():
    assert measured(0.1).max_load(0.0, 100) is None
