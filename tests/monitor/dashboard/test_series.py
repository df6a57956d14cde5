"""Curves stay small, and lose neither their mean nor their extremes."""

import random

import pytest

from coterie.monitor.dashboard.digest import MAX_BINS, Series


@pytest.mark.parametrize("num", [1, MAX_BINS, MAX_BINS + 1, 5003])
def test_merging_keeps_sum_extremes_and_the_last_value(num):
    series, values = Series(), random.Random(num).sample(range(10**6), num)
    for step, value in enumerate(values):
        series.add(step, step, value)
    bins = series.bins
    assert min(num, MAX_BINS / 2) <= len(bins) <= MAX_BINS
    assert sum(b.mean * b.num_values for b in bins) == pytest.approx(sum(values))
    assert (min(b.low for b in bins), max(b.high for b in bins)) == (min(values), max(values))
    assert (bins[-1].step, series.last) == (num - 1, values[-1])


def test_steps_after_a_checkpoint_that_the_run_went_back_to_are_dropped():
    series = Series()
    for elapsed_s, step in enumerate([10, 20, 30, 15]):
        series.add(step, elapsed_s, 1.0)
    assert [each.step for each in series.bins] == [10, 15]
