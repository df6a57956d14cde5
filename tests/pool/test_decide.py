"""The laws of the pool's decision, on chosen cases, on random pools and in virtual time."""

import random
from dataclasses import replace
from statistics import fmean

import pytest

from benchmarks.pool.simulation import Arrival, Costs, Pool, Slurm, load_trace, simulate
from coterie.pool.decision.decide import PATIENCE_S, decide
from coterie.pool.decision.inputs import Demand, Device, Measurements

GB = 10**9
SPEEDS = {"a": 4.0, "b": 2.0, "c": 1.0}


def pool(*holders, **fields):
    """Return the devices a, b and c, or as many as there are holders."""
    return [
        Device(name, 8 * GB, flops, job=holder, **{"assigned_s": 1e4} | fields)
        for (name, flops), holder in zip(SPEEDS.items(), holders, strict=False)
    ]


def job(number, left_s=None, measured=None, **fields):
    known = {"steps": 9, "eta_s": left_s, "timed_on": ("a",), "worked_s": 100} if left_s else {}
    return Demand(
        number, f"job-{number}", measured=Measurements(**known | (measured or {})), **fields
    )


def given(jobs, devices):
    return {number: "".join(names) for number, names in decide(jobs, devices).devices.items()}


def applied(decision, devices):
    holders = {name: number for number, names in decision.devices.items() for name in names}
    return [
        d if d.job == holders.get(d.name) else replace(d, job=holders.get(d.name), assigned_s=0.0)
        for d in devices
    ]


def test_a_job_tries_the_fastest_device_again_after_a_disturbed_measurement():
    known = {"timed_on": ("b",), "gain": 0.0, "solo_per_s": {"a": 4.0, "b": 4.7, "c": 2.2}}
    known["declined"] = {"a": "b", "c": "b"}
    assert given([job(1, 200, known)], pool(None, 1, None)) == {1: "b"}
    known["doubted"] = frozenset("ac")
    assert given([job(1, 200, known)], pool(None, 1, None)) == {1: "ab"}


def test_a_new_job_starts_on_the_idle_devices_that_should_help():
    fast, *others = idle = pool(None, None, None)
    assert given([job(1)], idle) == {1: "abc"}
    assert given([job(1)], [replace(fast, flops=20.0), *others]) == {1: "a"}
    assert given([job(1, is_script=True)], idle) == {1: "a"}
    assert len(given([job(1, 600), job(2)], pool(1, 1, 1))[2]) == 1


def test_a_measured_job_grows():
    assert given([job(1, 600)], pool(1, None, None)) == {1: "abc"}


@pytest.mark.parametrize(
    "demand",
    [
        job(1, 600, {"gain": 0.0}),
        job(1, 600, {"parallel_fraction": 0.01}),
        job(1, 600, {"declined": {"b": "a", "c": "a"}}),
        job(
            1, 600, {"num_parameters": 1e9, "step_s": 0.1, "link_bytes_per_s": {"b": 1e6, "c": 1e6}}
        ),
        job(1, 3),
        job(1, 600, max_devices=1),
        job(1, 600, is_rigid=True),
        job(1, 600, {"has_ranks": True, "can_resume": True}, is_script=True),
        job(1, 600, is_script=True),
    ],
)
def test_a_job_grows_only_if_it_can_and_gains(demand):
    assert given([demand], pool(1, None, None)) == {1: "a"}


def test_an_idle_agent_is_reclaimed_but_can_replace_the_preferred_one():
    demand = job(1, 600, {"declined": {"b": "a"}, "gain": 0.0})
    assert given([demand], pool(1, 1)) == {1: "a"}
    assert given([demand], pool(None, None, 1)[1:]) == {1: "bc"}


def test_a_job_that_is_still_starting_moves_to_a_much_faster_idle_device():
    assert given([job(1, max_devices=1)], pool(None, None, 1, assigned_s=5)) == {1: "a"}


def test_a_slow_start_on_a_slow_device_does_not_keep_a_job_there():
    demand = job(1, 20, {"timed_on": ("c",), "join_s": {"c": 20}, "gain": 0.0})
    assert "a" in given([demand], pool(None, None, 1))[1]


def test_a_job_that_ends_soon_does_not_take_the_fast_device_of_another():
    jobs = [job(1, 27), job(2, 13, {"timed_on": ("b",), "parallel_fraction": 0.0})]
    assert given(jobs, pool(1, 2, 1)) == {1: "ac", 2: "b"}


def test_a_short_measurement_does_not_reorder_long_jobs():
    def jobs(worked_s):
        known = {"worked_s": worked_s, "gain": 0.0}
        return [job(1, 9000, known), job(2, 3000, known)]

    assert given(jobs(3), pool(1, 2)) == {1: "a", 2: "b"}
    assert given(jobs(3), pool(1)) == {1: "a", 2: ""}
    assert given(jobs(60), pool(1, 2)) == {1: "b", 2: "a"}
    assert given(jobs(60), pool(1)) == {1: "", 2: "a"}


def test_a_job_shrinks_for_a_new_one():
    assert all(given([job(1, 600), job(2)], pool(1, 1, 1)).values())


def test_short_jobs_go_first_unless_the_difference_is_small():
    assert given([job(1, 600), job(2, 60)], pool(1)) == {1: "", 2: "a"}
    assert given([job(1, 600), job(2, 550)], pool(1)) == {1: "a", 2: ""}
    assert given([job(1, 600), job(2)], pool(1)) == {1: "", 2: "a"}
    assert given([job(1, 10), job(2)], pool(1)) == {1: "a", 2: ""}
    assert given([job(1), job(2, 5)], pool(1)) == {1: "a", 2: ""}


def test_an_urgent_job_gets_the_fastest_device_of_a_full_pool():
    jobs = [job(1, 600), job(2, 700), job(3, 800), job(4, priority=1)]
    assert given(jobs, pool(1, 2, 3))[4] == "a"


def test_measurements_of_other_jobs_correct_the_flops():
    witness = job(1, 60, {"solo_per_s": {"a": 1.0, "b": 2.0, "c": 9.0}}, min_devices=4)
    assert given([witness, job(2, max_devices=1)], pool(None, None, None))[2] == "c"


@pytest.mark.parametrize("measured", [{}, {"steps": 5}, {"can_resume": True}])
def test_a_script_that_may_not_resume_yields_only_to_the_owner(measured):
    jobs = [job(1, None, measured, is_script=True, priority=-1), job(2, priority=1, waited_s=1e9)]
    decision = decide(jobs, pool(1))
    assert decision.devices == {1: ("a",), 2: ()}
    assert decision.reasons[2] == "It waits for job-1, which cannot be interrupted."
    assert given(jobs, pool(1, held="paused")) == {1: "", 2: ""}


def test_a_new_script_does_not_interrupt_a_job_of_its_priority():
    assert given([job(1, 600), job(2, is_script=True)], pool(1)) == {1: "a", 2: ""}


def test_a_script_prefers_the_machine_of_the_pool():
    devices = [Device("a", GB, 1.02), Device("own", GB, 1.0, is_own=True)]
    assert given([job(1, is_script=True)], devices) == {1: "own"}


def test_real_ranks_start_and_stop_as_a_whole():
    ranks = job(1, 600, {"can_resume": True}, is_script=True, is_rigid=True, min_devices=2)
    assert given([ranks], pool(None, None, None)) == {1: "ab"}
    assert given([replace(ranks, max_devices=5)], pool(None, None, None)) == {1: "abc"}
    assert given([ranks, job(2, priority=1)], pool(1, 1)) == {1: "", 2: "ab"}


def test_a_split_model_keeps_the_memory_that_it_needs():
    split = job(1, 60, {"num_stages": 1, "split_bytes": 12 * GB})
    result = given([split, job(2, 900), job(3, 900)], pool(1, 1, 1))
    assert [len(names) for names in result.values()] == [2, 1, 0]


def test_a_server_takes_devices_from_lower_priorities_and_returns_them():
    def server(replicas, **fields):
        return job(1, None, {"replicas": replicas}, is_server=True, **fields)

    assert given([server(9, priority=1, max_devices=2), job(2, 600)], pool(1, 2, 2))[2] == "b"
    assert given([server(3, priority=1), job(2, 600)], pool(1, 2, 2)) == {1: "abc", 2: ""}
    assert given([server(3), job(2, 600)], pool(1, 2, None)) == {1: "ac", 2: "b"}
    assert given([server(1, priority=1), job(2, 600)], pool(1, 1, 1)) == {1: "a", 2: "bc"}
    assert given([server(0, priority=-1), job(2, priority=1)], pool(1)) == {1: "a", 2: ""}


def test_scripts_do_not_take_the_devices_that_an_overdue_job_collects():
    wide = job(2, min_devices=2, waited_s=3 * PATIENCE_S)
    decision = decide([job(1, is_script=True), wide, job(3, is_script=True)], pool(1, None))
    assert decision.devices == {1: ("a",), 2: (), 3: ()}
    assert decision.reasons[3] == "Free devices are kept for job-2, which needs 2 devices."


@pytest.mark.parametrize(
    ("demand", "devices", "reason"),
    [
        (job(1), [], "The pool has no device."),
        (job(1, min_devices=2), pool(None), "It needs 2 devices, but the pool has only 1."),
        (job(1, memory_bytes=9 * GB), pool(None), "9 GB of memory, but the largest has 8 GB."),
        (job(1, refused_by={"a"}), pool(None), "It needs one device, but cannot use a."),
        (job(1), pool(None, held="paused"), "It waits for a, which is not available (paused)."),
        (job(1, 9, {"split_bytes": 9 * GB}), pool(None), "Its split model needs 9 GB"),
    ],
)
def test_a_job_that_fits_nowhere_says_why(demand, devices, reason):
    decision = decide([demand], devices)
    assert decision.devices == {1: ()}
    assert reason in decision.reasons[1]


def random_pool(rng, num_jobs, num_devices):
    names = [f"d{n}" for n in range(num_devices)]
    jobs = []
    for number in range(num_jobs):
        some = rng.sample(names, min(num_devices, rng.randint(1, 3)))
        kind = rng.choice(["plain"] * 4 + ["server", "script", "ranks", "split"])
        measured = {"replicas": rng.randint(0, 4)} if kind == "server" else {}
        if kind != "server" and rng.random() < 0.8:
            measured = {
                "steps": 5,
                "worked_s": rng.choice([2, 1000]),
                "eta_s": rng.choice([None, 10 ** rng.uniform(0, 5)]),
                "timed_on": tuple(some),
                "solo_per_s": {name: rng.uniform(1, 9) for name in some},
                "gain": rng.choice([None, 0.0, rng.random()]),
                "declined": dict.fromkeys(some[2:], some[0]),
                "can_resume": rng.random() < 0.6 if kind in ("script", "ranks") else None,
                "num_stages": rng.randint(1, 2) if kind == "split" else 0,
                "split_bytes": 10 * GB if kind == "split" else 0,
            }
        least = rng.choice([1, 1, 1, 2, 3])
        fields = {
            "priority": rng.choice([-1, 0, 0, 1]),
            "is_server": kind == "server",
            "is_script": kind in ("script", "ranks"),
            "is_rigid": kind == "ranks",
            "min_devices": least,
            "max_devices": rng.choice([None, least, least + 2]),
            "memory_bytes": rng.choice([0, 0, 6 * GB]),
            "waited_s": rng.choice([0, 0, 0, 1e6]),
            "running_s": rng.choice([0, 0, 1e4]),
            "refused_by": rng.sample(names, rng.random() < 0.2),
        }
        jobs.append(job(number, None, measured, **fields))
    devices = [
        Device(name, rng.choice([4, 8, 16]) * GB, rng.choice([0, 1, 2, 4, 30]), is_own=name == "d0")
        for name in names
    ]
    # An earlier decision for other jobs and devices gives a state that can occur.
    earlier = decide(rng.sample(jobs, rng.randint(0, num_jobs)), devices)
    return jobs, [
        replace(d, assigned_s=rng.choice([1, 1e4]), held="paused" * (rng.random() < 0.1))
        for d in applied(earlier, devices)
    ]


def check_laws(jobs, devices):
    decision = decide(jobs, devices)
    by_name = {device.name: device for device in devices}
    used = [name for names in decision.devices.values() for name in names]
    assert len(used) == len(set(used))
    for demand in jobs:
        known = demand.measured
        mine = [by_name[name] for name in decision.devices[demand.id]]
        had = [d for d in devices if d.job == demand.id and not d.held]
        fitting = [
            d
            for d in devices
            if not (d.held or d.name in demand.refused_by or d.memory_bytes < demand.memory_bytes)
        ]
        least = max(demand.min_devices, known.num_stages)
        assert all(device in fitting for device in mine)
        assert decision.reasons[demand.id].endswith(".")
        if mine:
            assert least <= len(mine) <= max(least, demand.max_devices or len(devices))
            assert sum(device.memory_bytes for device in mine) >= known.split_bytes
        elif not (known.split_bytes or demand.is_script or demand.is_server):
            assert sum(device.name not in used for device in fitting) < least
        if len(had) >= least and demand.is_script and not known.can_resume:
            assert set(mine) == set(had)
        if len(had) >= least and demand.is_server:
            assert mine
    assert decide(jobs, applied(decision, devices)).devices == decision.devices
    assert decide(jobs[::-1], devices[::-1]).devices == decision.devices


@pytest.mark.parametrize("seed", range(8))
def test_the_laws_hold_on_random_pools(seed):
    rng = random.Random(seed)
    for _ in range(40):
        check_laws(*random_pool(rng, rng.randint(1, 8), rng.randint(1, 7)))


@pytest.mark.slow
def test_the_laws_hold_on_a_large_pool():
    check_laws(*random_pool(random.Random(0), 1000, 200))


def test_the_pool_finishes_the_trace_sooner_than_a_queue_with_few_moves():
    trace = load_trace()
    costs = Costs()
    policy = Pool(costs)
    assert 1.2 * fmean(simulate(trace, policy, costs, 1)) < fmean(
        simulate(trace, Slurm(), costs, 1)
    )
    assert policy.num_moves < 5 * len(trace)


def test_a_wide_job_of_low_priority_ends_while_urgent_jobs_keep_arriving():
    stream = [Arrival(at_s, 900, 0.0, priority=1) for at_s in range(0, 30_000, 500)]
    wide = Arrival(600, 900, 0.7, priority=-1, min_devices=3)
    trace = sorted([*stream, wide], key=lambda arrival: arrival.at_s)
    completion_s = simulate(trace, Pool(Costs()), Costs(), tick_s=60)
    assert 2 * PATIENCE_S < completion_s[trace.index(wide)] < 20_000


def test_a_command_gets_the_devices_of_one_machine():
    speeds = {"a0": 9e9, "b0": 2e9, "b1": 1e9}
    devices = [Device(name, 1 << 30, flops, machine=name[0]) for name, flops in speeds.items()]
    needs = {"min_devices": 2, "max_devices": 2, "is_on_one_machine": True}
    command = Demand(1, "spawn", is_script=True, is_rigid=True, **needs)
    assert decide([command], devices).devices == {1: ("b0", "b1")}
    assert "on one machine" in decide([command], devices[:2]).reasons[1]
    ranks = Demand(1, "ranks", is_script=True, is_rigid=True, **needs | {"min_devices": 1})
    assert decide([ranks], devices).devices == {1: ("a0",)}
