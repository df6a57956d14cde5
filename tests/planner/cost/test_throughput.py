"""Throughput is measured by arm and decision, without intervals that span a change."""

from __future__ import annotations

from coterie.planner.cost.throughput import (
    NUM_RECENT_REPORTS,
    MemberTimings,
    Throughput,
    ThroughputMeter,
)


def test_throughput_is_unknown_before_the_first_interval():
    assert Throughput().samples_per_s is None
    assert ThroughputMeter().recent_samples_per_s() is None
    assert ThroughputMeter().median_round_s() == 0.0


def test_an_interval_that_spans_a_change_of_conditions_is_left_out():
    meter = ThroughputMeter()
    meter.begin("ours", decision=1)
    meter.record(0.0, 0, 0)
    meter.record(1.0, 100, 10)
    meter.begin("fewer", decision=2)  # after a long pause
    meter.record(50.0, 200, 20)
    meter.record(51.0, 250, 30)
    assert meter.by_arm["ours"] == Throughput(100, 10, 1.0)
    assert meter.by_arm["fewer"] == Throughput(50, 10, 1.0)
    assert meter.recent_samples_per_s() == 50.0


def test_equal_shares_are_measured_separately_and_count_for_no_decision():
    meter = ThroughputMeter()
    for arm, rate in (("ours", 300), ("equal", 100)):
        meter.begin(arm, decision=1)
        meter.record(0.0, 0, 0)
        meter.record(2.0, 2 * rate, 20)
    assert (meter.by_arm["ours"].samples_per_s, meter.by_arm["equal"].samples_per_s) == (300, 100)
    assert meter.by_decision == {1: Throughput(600, 20, 2.0)}


def test_the_current_throughput_ignores_old_intervals():
    meter = ThroughputMeter()
    meter.begin("ours", decision=1)
    meter.record(0.0, 0, 0)
    meter.record(100.0, 1, 1)  # slow at first
    for second in range(1, NUM_RECENT_REPORTS + 1):
        meter.record(100.0 + second, 1 + 50 * second, 1 + second)
    assert meter.recent_samples_per_s() == 50.0


def test_one_long_pause_does_not_change_the_typical_round():
    meter = ThroughputMeter()
    meter.begin("ours", decision=1)
    now_s, rounds = 0.0, 0
    meter.record(now_s, 0, 0)
    for gap_s in (2.0, 2.0, 60.0, 2.0, 2.0):
        now_s, rounds = now_s + gap_s, rounds + 4
        meter.record(now_s, 10 * rounds, rounds)
    assert meter.median_round_s() == 0.5


def test_a_single_slow_report_does_not_change_the_medians():
    steady, stuttering = MemberTimings(), MemberTimings()
    for report in range(5):
        steady.add(batch=8, step_s=0.1, sync_s=0.02)
        stutters = report == 2
        stuttering.add(batch=1 if stutters else 8, step_s=9.0 if stutters else 0.1, sync_s=0.02)
    assert stuttering.num_reports == 5
    for figure in ("batch", "step_s", "sync_s"):
        assert getattr(stuttering, figure) == getattr(steady, figure)


def test_the_median_batch_is_one_that_was_reported():
    timings = MemberTimings()
    for batch in (8, 9):
        timings.add(batch, step_s=0.1, sync_s=0.0)
    assert timings.batch in (8, 9)
