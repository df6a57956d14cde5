"""Which machines a job gets, given `--on`, renting and versions."""

from types import SimpleNamespace

import pytest

from coterie.machine.host import upgrade
from coterie.pool.dashboard import DashboardQueue
from coterie.pool.decision.eligibility import Site
from coterie.pool.lending.added_machine import IdleTimer
from coterie.pool.overview import overview, overview_lines
from coterie.pool.versions import record_version
from tests.support.virtual_pool import VirtualPool


@pytest.fixture
def pool(tmp_path, monkeypatch):
    yield (pool := VirtualPool(tmp_path, monkeypatch, ("own", "cloud")))
    for process in pool.alive():
        pool.kill(process)


def test_a_rented_machine_gets_only_the_keys_of_jobs_that_name_it(pool):
    cloud = pool.machines["cloud"]
    cloud.site = Site("cloud", "cloud", is_rented=True)
    pool.submit("private", 3, min_devices=2)
    pool.run(5)
    pool.start_pool()
    pool.run(5)
    assert "only with --on" in pool.entry("private").reason
    assert not cloud.keys
    pool.submit("public", 3, on=["cloud"])
    pool.run_until(lambda: pool.finishes["public"])
    assert not pool.machines["own"].keys


def test_a_job_fails_when_it_has_failed_on_all_machines_that_it_may_use(pool):
    pool.machines["cloud"].refuses.add("job")
    pool.submit("job", 3, on=["cloud"])
    pool.drain()
    assert pool.entry("job").state == "failed"


def test_a_failing_job_does_not_wait_for_a_broken_device(pool):
    vars(pool.machines["cloud"]).update(held="out of use", is_broken=True)
    pool.machines["own"].refuses.add("job")
    pool.submit("job", 3)
    pool.drain()
    assert pool.entry("job").state == "failed"


def test_the_pool_the_queue_and_the_dashboard_say_why_a_gpu_is_unused(pool, monkeypatch):
    monkeypatch.setattr(pool.queue, "has_pool", lambda: True)
    reason = pool.machines["cloud"].unused_gpus = "PyTorch is built without CUDA."
    pool.run(5)
    assert pool.told == [f"cloud: {reason}"]
    assert f"idle: {reason}" in "\n".join(overview_lines(overview(pool.queue)))
    notes = {row["name"]: row["note"] for row in DashboardQueue(pool.queue).describe()["devices"]}
    assert notes == {"own": "", "cloud": reason}


def test_no_job_starts_while_another_version_is_installed(pool, monkeypatch):
    monkeypatch.setattr(upgrade, "is_replaced", lambda: True)
    pool.submit("job", 3)
    pool.run(5)
    assert not pool.processes
    assert "restarted with the installed version" in pool.entry("job").reason


def test_an_upgrade_restarts_only_the_jobs_that_can_resume(pool):
    pool.submit("script", 20, is_script=True, max_devices=1)
    pool.submit("task", 20, max_devices=1)
    pool.run_until(lambda: len(pool.trained) == 2)
    pool.queue.set_fact("version", "0.1.0")
    for name, machine in pool.machines.items():
        machine.site = Site(name, other_version="0.1.0")
    record_version(pool.queue)
    pool.start_pool()
    pool.run_until(lambda: pool.finishes["script"])
    assert "has Coterie 0.1.0" in pool.entry("task").reason
    pool.machines["own"].site = Site("own")
    pool.drain()
    assert pool.trained == {"script": 20, "task": 20}
    assert {name: len(starts) for name, starts in pool.starts.items()} == {"script": 1, "task": 2}


@pytest.mark.parametrize(("exit_code", "expected_s"), [(0, [10, 35]), (1, [10, 20, 35])])
def test_the_idle_command_is_repeated_only_after_a_failure_or_more_work(exit_code, expected_s):
    started_s = []
    process = SimpleNamespace(poll=lambda: exit_code)
    timer = IdleTimer(10, lambda: started_s.append(now_s) or process, since_s=0)
    for now_s in range(40):
        timer.update(now_s == 25, now_s)
    assert started_s == expected_s
