"""The assignment is as good as brute force, and tasks without devices have a reason."""

from __future__ import annotations

import subprocess
import sys

import pytest

from coterie.errors import JobError
from coterie.planner.placement.tasks import DeviceRequest, assign_devices, device_sets
from tests.support.oracles.tasks import brute_force, instance, world

NUM_INSTANCES = 40


def test_the_assignment_equals_brute_force():
    for seed in range(NUM_INSTANCES):
        here, requests, table = instance(seed)
        ours = assign_devices(here, requests, lambda task, on: table[task, on])  # noqa: B023
        assert ours.total_utility >= 0.999 * brute_force(here, requests, table), f"instance {seed}"
        given = [name for on in ours.placed.values() for name in on]
        assert len(given) == len(set(given))
        assert ours.placed.keys() | ours.unplaced.keys() == {c.task for c in requests}
        assert all(table[pair] > 0 for pair in ours.placed.items())


def test_the_fast_device_goes_to_the_task_that_matters_more():
    here = world(0.001, 0.01)

    def speed(task, on):
        return sum(1 / here.device(name).per_sample_s for name in on) ** 0.5

    ours = assign_devices(here, [DeviceRequest("low"), DeviceRequest("high", priority=5.0)], speed)
    assert ours.placed == {"low": ("d1",), "high": ("d0",)}


def test_tasks_without_devices_have_a_reason():
    def only_small(task, on):
        return 0.0 if task == "huge" else 1.0

    requests = [
        DeviceRequest("huge", 9.0),
        DeviceRequest("first", 2.0),
        DeviceRequest("second"),
        DeviceRequest("idle", 0.0),
    ]
    ours = assign_devices(world(0.01), requests, only_small)
    assert ours.placed == {"first": ("d0",)}
    assert ours.unplaced == {
        "huge": "it fits on no set of devices",
        "second": "every device is more useful to another task",
        "idle": "its priority is 0",
    }


def test_of_many_devices_tasks_get_whole_groups():
    here = world(*[0.01] * 4, *[0.02] * 4)
    groups = [("d0", "d1", "d4", "d5"), ("d2", "d3", "d6", "d7")]

    def near(task, on):
        return 1.0 + len(on) if any(set(on) <= set(group) for group in groups) else 1.0

    placed = assign_devices(
        here, [DeviceRequest("x"), DeviceRequest("y")], near, sets=device_sets(here, groups)
    ).placed
    assert sorted(placed.values()) == sorted(groups)
    assert tuple(f"d{i}" for i in range(8)) in device_sets(here, groups)


@pytest.mark.parametrize("num", [13, 400])
def test_sets_of_very_many_devices_contain_each_of_them(num):
    sets = device_sets(world(*(0.001 * (i + 1) for i in range(num))))
    assert len(sets) == 78
    shortest = [on for on in sets if len(on) <= -(-num // 12)]
    assert len(set(sum(shortest, ()))) == num


@pytest.mark.parametrize(
    ("here", "requests", "message"),
    [
        (world(), [DeviceRequest("x")], "no device for the tasks"),
        (
            world(0.01),
            [DeviceRequest("x", -1.0)],
            "priority of 'x' must be finite and at least 0, but is -1. Use 0",
        ),
        (world(0.01), [DeviceRequest("x", float("nan"))], "but is nan"),
        (
            world(0.01),
            [DeviceRequest("x", 1.0), DeviceRequest("x", 2.0)],
            "'x' is listed twice, with the priorities 1 and 2",
        ),
        (world(0.01), [DeviceRequest("x", 0.0)], "Every task has the priority 0"),
        (world(0.0), [DeviceRequest("x")], "step time of 'd0' is invalid"),
    ],
)
def test_invalid_requests_are_refused(here, requests, message):
    with pytest.raises(JobError, match=message):
        assign_devices(here, requests, lambda task, on: 1.0)


def test_an_invalid_utility_is_refused():
    with pytest.raises(JobError, match="utility of 'x' on d0 is nan"):
        assign_devices(world(0.01), [DeviceRequest("x")], lambda task, on: float("nan"))
    with pytest.raises(JobError, match="priority 1e\\+308 of 'x' is too large"):
        assign_devices(world(0.01), [DeviceRequest("x", 1e308)], lambda task, on: 10.0)


def test_without_tasks_nothing_is_assigned():
    assert assign_devices(world(0.01), [], lambda task, on: 1.0).placed == {}


def test_the_solver_is_loaded_only_when_it_is_used():
    code = (
        "import sys; from coterie.planner.placement import tasks; "
        "print({'numpy', 'scipy'} & set(sys.modules))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "set()"
