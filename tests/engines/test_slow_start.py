"""A slow device does not hold up the start of a run."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coterie.engines.simulation.simulation import Simulation
from tests.engines.conftest import BATCH, job, setup, world


def test_the_first_plan_waits_for_two_small_steps_of_a_slow_device() -> None:
    fast = world().device("a")
    slow = replace(fast, name="b", overhead_s=500 * fast.overhead_s)
    slow = replace(slow, per_sample_s=500 * fast.per_sample_s)
    events = Simulation(job("auto", 1.0), setup(), world("ab").with_device(slow)).run(600.0).events
    decision = next(event for event in events if event["kind"] == "decision")
    measured = {event["member"]: event for event in events if event["kind"] == "measured"}
    # The first step is cold. A real agent cuts the second one short, which a simulation cannot.
    assert decision["time_s"] < 2.2 * slow.step_s(max(2, BATCH // 8))
    assert measured["b"]["overhead_s"] == pytest.approx(slow.overhead_s)
    assert measured["b"]["per_sample_s"] == pytest.approx(slow.per_sample_s)
