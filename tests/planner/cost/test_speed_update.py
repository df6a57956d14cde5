"""A changed speed is estimated within a few steps, and noise costs little."""

from __future__ import annotations

import math
import random
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.errors import JobError
from coterie.planner.cost.speed_update import (
    FORGETTING_RATE,
    OnlineRegression,
    observe_step,
    step_time_regression,
    with_step_times,
)
from coterie.planner.partition.batch_shares import exact_shares, step_s
from coterie.world import Device

LAPTOP = Device("laptop", 0.01, 0.002, 512, failures_per_s=1e-4)


def slowed(device: Device, factor: float) -> Device:
    return replace(
        device,
        overhead_s=factor * device.overhead_s,
        per_sample_s=factor * device.per_sample_s,
    )


def observed(
    line: OnlineRegression, true: Device, num_steps: int, batch: int = 64
) -> OnlineRegression:
    for _ in range(num_steps):
        line = observe_step(line, batch, true.step_s(batch))
    return line


def error(line: OnlineRegression, true: Device, batch: int = 64) -> float:
    return abs(line.predict(batch) / true.step_s(batch) - 1)


@given(st.integers(1, 512), st.integers(1, 512))
def test_a_correct_prediction_changes_nothing(first, batch):
    estimate = step_time_regression(LAPTOP, first)
    updated = with_step_times(LAPTOP, observe_step(estimate, batch, LAPTOP.step_s(batch)))
    assert updated.overhead_s == pytest.approx(LAPTOP.overhead_s, abs=1e-9)
    assert updated.per_sample_s == pytest.approx(LAPTOP.per_sample_s)


@given(st.floats(0.01, 100.0))
def test_a_changed_speed_is_approached_without_overshoot(factor):
    true = slowed(LAPTOP, factor)
    updated, before = step_time_regression(LAPTOP, 64), LAPTOP.step_s(64)
    for _ in range(30):
        updated = observe_step(updated, 64, true.step_s(64))
        low, high = sorted((before, true.step_s(64)))
        assert low * (1 - 1e-9) <= updated.predict(64) <= high * (1 + 1e-9)
        before = updated.predict(64)
    assert error(updated, true) < 0.01


@given(st.floats(0.3, 3.0), st.integers(1, 512))
def test_measurements_at_one_batch_size_scale_both_terms_alike(factor, batch):
    updated = observed(
        step_time_regression(LAPTOP, batch), slowed(LAPTOP, factor), num_steps=7, batch=batch
    )
    assert updated.intercept / LAPTOP.overhead_s == pytest.approx(
        updated.slope / LAPTOP.per_sample_s
    )


def test_a_threefold_slowdown_is_estimated_to_ten_per_cent_after_five_steps():
    true = slowed(LAPTOP, 3.0)
    assert error(observed(step_time_regression(LAPTOP, 64), true, num_steps=1), true) < 0.25
    assert error(observed(step_time_regression(LAPTOP, 64), true, num_steps=5), true) < 0.10


@pytest.mark.parametrize("spread", [0.0, 0.05])
def test_two_batch_sizes_correct_both_terms_of_the_first_estimate(spread):
    true = Device("laptop", 0.05, 0.0015, 512)
    line, generator = step_time_regression(LAPTOP, 64), random.Random(5)
    for _ in range(150):
        for batch in (64, 120):
            line = observe_step(
                line, batch, true.step_s(batch) * generator.lognormvariate(0, spread)
            )
    assert error(LAPTOP_LINE, true, batch=16) > 0.4
    for batch in (16, 64, 120, 256):
        assert error(line, true, batch) < 0.02 + 3 * spread


LAPTOP_LINE = step_time_regression(LAPTOP, 64)


def test_a_slowdown_keeps_the_ratio_of_the_estimated_terms():
    true = Device("laptop", 0.05, 0.0015, 512)
    line = LAPTOP_LINE
    for _ in range(100):
        line = observe_step(observe_step(line, 64, true.step_s(64)), 120, true.step_s(120))
    slow = slowed(true, 3.0)
    assert error(observed(line, slow, num_steps=10, batch=120), slow, batch=32) < 0.05


@given(st.lists(st.tuples(st.integers(1, 512), st.floats(1e-4, 10.0)), max_size=40))
def test_no_measurement_leads_to_impossible_times(measured):
    line = LAPTOP_LINE
    for batch, seconds in measured:
        line = observe_step(line, batch, seconds)
        assert line.intercept >= 0
        assert line.slope > 0


def test_a_jump_has_more_weight_than_noise():
    predicted_s = LAPTOP.step_s(64)
    noise = observe_step(LAPTOP_LINE, 64, 1.6 * predicted_s).predict(64) / predicted_s
    jump = observe_step(LAPTOP_LINE, 64, 1.7 * predicted_s).predict(64) / predicted_s
    assert noise == pytest.approx(1 + 0.6 * 4 / 4.8)  # The probe is a quarter of a measurement.
    assert jump == pytest.approx(1 + 0.7 * 0.7)


def test_stationary_noise_costs_a_few_per_cent_of_a_step():
    true = [slowed(replace(LAPTOP, name=f"d{i}"), factor) for i, factor in enumerate((1, 2, 4))]
    generator, shares = random.Random(7), exact_shares(448, true)
    lines = {device.name: step_time_regression(device, shares[device.name]) for device in true}
    for _ in range(200):
        for device in true:
            batch = shares[device.name]
            seconds = device.step_s(batch) * generator.lognormvariate(0.0, 0.05)
            lines[device.name] = observe_step(lines[device.name], batch, seconds)
        shares = exact_shares(448, [with_step_times(device, lines[device.name]) for device in true])
    assert step_s(shares, true) <= 1.05 * step_s(exact_shares(448, true), true)


def test_only_the_step_times_of_the_device_change():
    updated = with_step_times(LAPTOP, observe_step(LAPTOP_LINE, 64, 2 * LAPTOP.step_s(64)))
    assert replace(updated, overhead_s=0.01, per_sample_s=0.002) == LAPTOP


@pytest.mark.parametrize(
    ("batch", "step_s"), [(0, 0.1), (8, 0.0), (8, -1.0), (8, math.nan), (8, math.inf)]
)
def test_an_impossible_measurement_is_refused(batch, step_s):
    with pytest.raises(JobError, match="must be finite and positive"):
        observe_step(LAPTOP_LINE, batch, step_s)


ESTIMATE = OnlineRegression(intercept=1.0, slope=2.0, intercept_variance=0.5, slope_variance=0.5)


@given(st.floats(0.0, 100.0))
def test_a_correct_prediction_changes_only_the_variance(x):
    updated = ESTIMATE.updated(x, ESTIMATE.predict(x))
    assert (updated.intercept, updated.slope) == (pytest.approx(1.0), pytest.approx(2.0))


def test_two_positions_identify_both_terms_and_one_only_their_sum():
    at_one, at_two = ESTIMATE, ESTIMATE
    for _ in range(60):
        at_one = at_one.updated(2.0, 20.0)
        at_two = at_two.updated(2.0, 20.0).updated(5.0, 26.0)
    assert at_one.predict(2.0) == pytest.approx(20.0)
    assert (at_one.intercept, at_one.slope) != (
        pytest.approx(16.0, abs=1),
        pytest.approx(2.0, abs=1),
    )
    assert (at_two.intercept, at_two.slope) == (
        pytest.approx(16.0, abs=0.05),
        pytest.approx(2.0, abs=0.02),
    )


def test_many_measurements_at_one_position_do_not_inflate_the_variance():
    """With plain forgetting, the next measurement elsewhere would replace the estimate."""
    generator, estimate = random.Random(3), ESTIMATE
    for _ in range(2_000):
        estimate = estimate.updated(4.0, 9.0 + generator.gauss(0.0, 0.3))
    assert (
        estimate.intercept_variance + 2 * estimate.covariance * 4 + estimate.slope_variance * 16
        == pytest.approx(FORGETTING_RATE, rel=1e-3)
    )
    assert estimate.intercept_variance <= ESTIMATE.intercept_variance + 0.1
    assert estimate.updated(5.0, 12.0).predict(4.0) == pytest.approx(9.0, abs=1.0)


@given(st.lists(st.tuples(st.floats(0.1, 50.0), st.floats(0.0, 100.0)), max_size=60))
def test_the_covariance_stays_positive_semidefinite(measured):
    estimate = ESTIMATE
    for x, y in measured:
        estimate = estimate.updated(x, y)
    assert estimate.intercept_variance >= -1e-9
    assert estimate.slope_variance >= -1e-9
    assert estimate.intercept_variance * estimate.slope_variance >= estimate.covariance**2 - 1e-9


def test_an_estimate_without_variance_does_not_change():
    assert OnlineRegression(1.0, 0.0, 0.0, 0.0).updated(1.0, 5.0) == OnlineRegression(
        1.0, 0.0, 0.0, 0.0
    )
