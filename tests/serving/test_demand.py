"""A server asks for replicas while requests queue, and gives them back without flapping."""

import pytest

from coterie.serving.demand import GROW_SAMPLES, QUIET_SAMPLES, Capacity, Load, ReplicaDemand


def follow(demand, capacity, num_samples, num_waiting, num_open, served_each):
    """Return the distinct demands under a constant load."""
    start = demand._last.total_served
    loads = (Load(num_waiting, num_open, start + served_each * (n + 1)) for n in range(num_samples))
    return [*dict.fromkeys(demand.update(capacity, load) for load in loads)]


def test_a_queue_gets_one_more_replica_at_a_time():
    demand = ReplicaDemand()
    assert follow(demand, Capacity(1), 1000, 20, 20, 2) == [1, 2]
    assert follow(demand, Capacity(2), GROW_SAMPLES - 1, 20, 20, 4) == [2]
    assert follow(demand, Capacity(2), 1, 20, 20, 4) == [3]


@pytest.mark.parametrize(
    ("num_waiting", "num_open", "served_each"),
    [(32, 32, 500), (1, 1, 0), (0, 8, 0)],
    ids=["a fast model", "one slow request", "streams that have begun"],
)
def test_a_busy_replica_without_a_queue_is_enough(num_waiting, num_open, served_each):
    assert follow(ReplicaDemand(), Capacity(1), 200, num_waiting, num_open, served_each) == [1]


def test_a_refused_request_counts_at_once():
    assert ReplicaDemand().update(Capacity(2), Load(0, 0, 0, total_overloaded=1)) == 3


def test_replicas_stay_while_they_are_busy_and_go_when_it_is_quiet():
    demand = ReplicaDemand(num_wanted=3)
    assert follow(demand, Capacity(3), 2 * QUIET_SAMPLES, 3, 3, 9) == [3]
    assert follow(demand, Capacity(3), QUIET_SAMPLES, 0, 0, 1) == [3, 2, 1]
    assert follow(demand, Capacity(1), QUIET_SAMPLES, 0, 0, 0) == [1, 0]
    assert follow(demand, Capacity(0), 1, 1, 1, 0) == [1]


def test_a_split_model_keeps_whole_pipelines():
    demand = ReplicaDemand()
    assert follow(demand, Capacity.too_small(1), 9, 1, 1, 0) == [2]
    assert follow(demand, Capacity(2, num_stages=2), 2 * QUIET_SAMPLES, 0, 0, 1) == [2]
