"""The loss, speed and time left of `progress` events."""

import pytest

from coterie.runs.limits import Limits, RecentLoss, RecentSpeed


def test_a_late_agent_completes_the_mean_loss_of_its_step():
    loss = RecentLoss()
    loss.add(1.0, num_samples=9, step=5)
    assert loss.report() == 1.0
    loss.add(11.0, num_samples=1, step=5)
    assert loss.report() == 2.0


def test_the_speed_is_steady_between_long_steps():
    speed = RecentSpeed()
    speeds = [speed.update(now_s, 60 * (now_s // 30)) for now_s in range(100)]
    assert set(speeds[30:]) == {2.0}


def test_the_speed_is_measured_anew_after_training_went_back():
    speed = RecentSpeed()
    speeds = [speed.update(now_s, num) for now_s, num in enumerate([0, 100, 40, 90])]
    assert speeds == [None, 100.0, None, 50.0]


@pytest.mark.parametrize(
    ("until", "left_s"),
    [
        ({"steps": 1200}, 10.0),
        ({"steps": 1200, "minutes": 0.25}, 5.0),
        ({"steps": 1050}, 0.0),
        ({"steps": 1_001_100}, 100_000.0),
        ({"accuracy": 0.9}, None),
    ],
)
def test_the_time_left_is_that_until_the_first_limit(until, left_s):
    limits = Limits(until)
    limits.time_left_s(0.0, {"steps": 1000, "minutes": 0.0})
    assert limits.time_left_s(10.0, {"steps": 1100, "minutes": 10 / 60}) == pytest.approx(left_s)


def test_an_error_falls_to_its_limit():
    assert not Limits({"mae": 0.1}).reached({}, {"mae": 0.5})
    assert Limits({"mae": 0.1}).reached({}, {"mae": 0.05}) == "mae 0.05 reached 0.1"
    assert not Limits({"mae": -0.1}).reached({}, {"mae": -0.5})
