"""The coordinator's work for each host does not grow with the number of hosts."""

import pytest

from benchmarks.pace.scale import MeteredRun


@pytest.mark.long
def test_no_phase_grows_with_the_square_of_the_hosts():
    few = MeteredRun(28).play()
    many = MeteredRun(84).play()
    assert many["training"]["training_hosts"] == 84
    growth = {
        (phase, count): many[phase][count] / few[phase][count]
        for phase in few
        for count in ("calls", "messages", "message_bytes", "log_bytes")
    }
    # The planner may give the larger group longer rounds, so training is compared per second.
    for key in [key for key in growth if key[0] == "training"]:
        growth[key] *= few["training"]["virtual_s"] / many["training"]["virtual_s"]
    for phase in ("recovery", "return"):
        growth[phase, "group_bytes"] = many[phase]["group_bytes"] / few[phase]["group_bytes"]
    assert not {key: factor for key, factor in growth.items() if factor > 3 * 1.2}
