import json

import numpy as np
import pytest

from benchmarks.network import faults, schedules
from benchmarks.network.client import problem_of
from benchmarks.network.faults import FIRST, Episode, Fault, Schedule
from benchmarks.network.workloads import WORKLOADS, changed_counts
from benchmarks.testbed import why_not_isolated

WHY, WHY_NO_NAT = why_not_isolated(), why_not_isolated(needs_nat=True)


def run(schedule, tmp_path):
    """Return a schedule's failure. The limits only detect hangs, because CI may be slow."""
    settings = schedules.Settings(tmp_path, recovery_limit_s=300.0, standstill_s=300.0)
    (row,) = schedules.run_in_turn([schedule], settings)
    return row["failure"] and f"{row['failure']} The logs are in {tmp_path}."


@pytest.mark.parametrize("workload", WORKLOADS)
def test_the_default_schedules_put_every_fault_on_a_worker_and_on_the_first_machine(workload):
    chosen = schedules.choose([workload], None)
    episodes = [episode for schedule in chosen for episode in schedule.episodes]
    covered = {(fault.kind, fault.host == FIRST) for each in episodes for fault in each.faults}
    assert covered == {(kind, is_first) for kind in faults.KINDS for is_first in (False, True)}
    longest = [each.faults[0].host == FIRST for each in episodes if each.duration_s > 130]
    assert sorted(longest) == [False, True]
    assert chosen[3] == faults.draw(workload, 3)


@pytest.mark.parametrize(
    ("status", "retry_after", "content", "is_accepted"),
    [
        (200, None, {"predictions": [[1.0, 2.0]]}, True),
        (200, None, {"predictions": [[1.0, 2.1]]}, False),
        (200, None, {"predictions": [[1.0, 2.0]] * 2}, False),
        (200, None, {"error": "No stage is ready."}, False),
        (503, "1", {"error": "No stage is ready."}, True),
        (503, None, {"error": "No stage is ready."}, False),
        (503, "1", {"error": ""}, False),
        (500, "1", {"error": "KeyError"}, False),
    ],
)
def test_only_right_predictions_and_clear_errors_pass(status, retry_after, content, is_accepted):
    problem = problem_of(status, retry_after, json.dumps(content).encode(), np.array([1.0, 2.0]))
    assert (problem is None) == is_accepted


def test_a_replica_has_returned_only_once_it_responds():
    before = {"busy": 5, "idle": 5, "returned": 5, "ready": 5}
    now = {"busy": 6, "idle": 5, "returned": 1, "ready": 0, "new": 2}
    assert changed_counts(before, now) == ["busy", "returned", "new"]


def test_a_pause_that_has_not_ended_counts():
    assert schedules.longest_gap_s([0.0, 2.0, 3.0, 50.0], 1.0, 10.0) == 7.0


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(bool(WHY), reason=f"No isolated testbed can be built here: {WHY}")
def test_training_survives_a_new_address(tmp_path):
    episode = Episode((Fault("new address", "laptop"),))
    assert run(Schedule("replicated", 0, 2, (episode,)), tmp_path) is None


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.skipif(bool(WHY_NO_NAT), reason=f"No NAT can be built here: {WHY_NO_NAT}")
@pytest.mark.parametrize("workload", WORKLOADS)
def test_a_seeded_schedule_passes(workload, tmp_path):
    assert run(faults.draw(workload, 3), tmp_path) is None
