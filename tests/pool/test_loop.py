"""The pool's loop with imitated runs and machines, in virtual time."""

import os
import random
import shutil

import pytest

from coterie.pool import control, job_process
from coterie.pool.dashboard import DashboardQueue
from coterie.pool.loop import RETURN_S, SILENCE_S
from coterie.pool.moves import MAX_VAIN_EXITS
from coterie.pool.overview import job_row, overview, overview_lines
from coterie.runs.folder.overview import overview_of
from tests.support.commands import coterie
from tests.support.virtual_pool import VirtualPool


@pytest.fixture
def make_pool(tmp_path, monkeypatch):
    pools = []
    yield lambda *names: pools.append(VirtualPool(tmp_path, monkeypatch, names)) or pools[0]
    for process in pools[0].alive():
        pools[0].kill(process)


def states(pool):
    return {each.name: each.state for each in pool.queue.entries()}


def test_an_idle_pool_opens_its_queue_only_after_a_change(make_pool, monkeypatch):
    pool = make_pool("own")
    pool.loop.tick(0)
    os.utime(pool.queue.path, (0, 0))
    pool.loop.tick(0)
    with monkeypatch.context() as patch:
        patch.setattr("sqlite3.connect", lambda *_: pytest.fail("The queue was opened."))
        pool.loop.tick(5)
    pool.submit("job", 5)
    pool.drain()
    assert states(pool) == {"job": "done"}


def test_an_idle_machine_can_wait_for_its_next_run(make_pool):
    pool = make_pool("own")
    pool.run(2)
    (pairing_id,) = {each["pairing_id"] for each in pool.queue.devices()}
    assert not pool.loop.await_assignment(pairing_id, 0)
    pool.submit("job", 50)
    pool.run_until(lambda: pool.trained["job"])
    assert pool.loop.await_assignment(pairing_id, 0)
    assert not pool.loop.await_assignment("other", 0)


def test_a_failed_job_does_not_stop_the_others(make_pool):
    pool = make_pool("own")
    pool.failing.add("bad")
    pool.submit("bad", 5)
    pool.submit("good", 5)
    pool.drain()
    assert states(pool) == {"bad": "failed", "good": "done"}
    assert len(pool.starts["bad"]) == 1
    assert "ZeroDivisionError" in "\n".join(overview_lines(overview(pool.queue)))
    assert "submit the job again" in "\n".join(overview_lines(overview(pool.queue)))


def test_a_job_that_the_pool_gives_up_has_a_failed_run(make_pool):
    pool = make_pool("own")
    entry = pool.submit("job", 50)
    pool.run_until(lambda: pool.trained["job"])
    job_process.give_up(pool.queue, entry, "No device can run it.")
    pool.drain()
    assert overview_of(entry.submission.run_path).state == "failed"


def test_runs_shows_a_job_that_waits_for_its_next_start_as_queued(make_pool, monkeypatch):
    pool = make_pool("own")
    pool.submit("long", 50)
    pool.run_until(lambda: pool.trained["long"])
    pool.submit("urgent", 50, priority=1)
    pool.run_until(lambda: pool.trained["urgent"])
    monkeypatch.setenv("COTERIE_POOL", str(pool.queue.folder))
    lines = coterie(f"runs --runs {pool.folder}/runs").stdout.splitlines()
    assert ["long", "queued"] in [line.split()[:2] for line in lines]


@pytest.mark.parametrize(
    ("is_script", "reason"), [(False, "To continue"), (True, "start it again")]
)
def test_a_stopped_job_is_promised_to_continue_only_if_it_has_saved(make_pool, is_script, reason):
    pool = make_pool("own")
    entry = pool.submit("job", 50, is_script=is_script)
    pool.run_until(lambda: pool.trained["job"])
    control.stop(pool.queue, [entry])
    pool.run(3)
    assert reason in job_row(pool.entry("job"))["reason"]


def test_an_urgent_job_takes_the_only_device_and_no_step_is_repeated(make_pool):
    pool = make_pool("own")
    pool.submit("long", 25)
    pool.run_until(lambda: pool.trained["long"] == 3)
    pool.submit("urgent", 4, priority=1)
    pool.run_until(lambda: pool.finishes["urgent"], max_s=15)
    assert not pool.finishes["long"]
    pool.drain()
    assert pool.trained == {"long": 25, "urgent": 4}
    turns = pool.queue.turns(0)
    assert [turn["job"] for turn in turns] == [1, 2, 1]


def test_an_urgent_job_that_cannot_start_disturbs_nobody(make_pool):
    pool = make_pool("own")
    pool.submit("long", 12)
    pool.run_until(lambda: pool.trained["long"])
    pool.failing.add("urgent")
    pool.submit("urgent", 4, priority=1)
    pool.drain()
    assert len(pool.starts["long"]) == 1


def test_jobs_end_without_the_pool_and_a_new_pool_adopts_the_others(make_pool):
    pool = make_pool("own", "second")
    pool.submit("short", 8, max_devices=1)
    pool.submit("long", 20, max_devices=1)
    pool.run_until(lambda: len(pool.trained) == 2)
    pool.kill_pool()
    pool.run_until(lambda: states(pool)["short"] == "done")
    pool.start_pool()
    pool.drain()
    assert pool.trained == {"short": 8, "long": 20}
    assert [len(each) for each in pool.starts.values()] == [1, 1]


def test_a_new_pool_waits_for_its_machines_before_it_stops_a_job_that_is_starting(make_pool):
    pool = make_pool("own")
    pool.submit("job", 5)
    pool.run_until(lambda: pool.starts)
    pool.start_pool()
    pool.loop.tick(0)
    pool.drain()
    assert len(pool.starts["job"]) == 1


def test_a_process_that_the_dead_pool_had_just_created_does_not_run_beside_a_new_one(make_pool):
    pool = make_pool("own")
    pool.submit("job", 5)
    pool.run_until(pool.alive)
    pool.start_pool()
    pool.loop.tick(0)  # The first process has not taken its lock yet.
    pool.drain()
    assert len(pool.processes) == 2
    assert len(pool.starts["job"]) == pool.finishes["job"] == 1


def test_a_job_that_keeps_crashing_fails(make_pool):
    pool = make_pool("own")
    pool.submit("job", 5)
    for _ in range(job_process.MAX_CRASHES):
        pool.run_until(lambda: any(each.port for each in pool.alive()))
        pool.kill(pool.alive()[0])
    pool.drain()
    assert "crashed 5 times" in pool.entry("job").reason


def test_cancelling_saves_a_running_job_and_frees_the_name_of_a_waiting_one(make_pool):
    pool = make_pool("own")
    running = pool.submit("running", 50, priority=1)
    waiting = pool.submit("waiting", 50)
    pool.run_until(lambda: pool.trained["running"] == 3)
    pool.kill_pool()
    for entry in (running, waiting):
        job_process.cancel(pool.queue, entry)
    pool.drain()
    assert set(states(pool).values()) == {"cancelled"}
    assert pool.saved["running"] == 3
    assert [each.name for each in (pool.folder / "runs").iterdir()] == ["running"]


def test_a_job_fails_only_if_every_device_refuses_it(make_pool):
    pool = make_pool("own", "second")
    pool.machines["own"].refuses = {"picky", "hopeless"}
    pool.machines["second"].refuses = {"hopeless"}
    pool.submit("picky", 5)
    pool.submit("hopeless", 5)
    pool.drain()
    assert states(pool) == {"picky": "done", "hopeless": "failed"}
    assert "No module named timm" in pool.entry("hopeless").reason


def test_a_failing_job_does_not_wait_for_the_device_of_a_server(make_pool):
    pool = make_pool("own", "second")
    pool.submit("server", 10**6, words=["serve"], max_devices=1)
    pool.run_until(lambda: pool.devices_of("server"))
    for machine in pool.machines.values():
        machine.refuses = {"hopeless"}
    pool.submit("hopeless", 5)
    pool.run_until(lambda: pool.entry("hopeless").state == "failed", max_s=120)


def test_the_queue_shows_the_newest_error_of_a_job(make_pool):
    pool = make_pool("own", "second", "away")
    pool.machines["away"].held = "paused"
    for machine in pool.machines.values():
        machine.refuses = {"job"}
    pool.submit("job", 5)
    pool.run_until(lambda: len(pool.told) == 2)
    pool.run(3)
    newest = pool.told[-1].removeprefix("job has failed on ")
    assert pool.entry("job").reason.endswith(f"On {newest}")


def test_a_server_moves_to_a_device_that_can_load_its_model(make_pool):
    pool = make_pool("own", "second")
    pool.submit("server", 10**6, words=["serve"], max_devices=1)
    pool.run_until(lambda: pool.devices_of("server"))
    (first,) = pool.devices_of("server")
    pool.log("server", "agent", member=first, state="refused", reason="No module named timm.")
    pool.run(5)
    assert pool.devices_of("server") == pool.machines.keys() - {first}
    assert f"On {first}: No module named timm." in pool.entry("server").reason


def test_a_server_fails_if_no_device_can_load_its_model(make_pool):
    pool = make_pool("own")
    pool.submit("server", 10**6, words=["serve"])
    for _ in range(120):
        if pool.devices_of("server"):
            pool.log("server", "agent", member="own", state="refused", reason="It is damaged.")
        pool.run(1)
    assert states(pool) == {"server": "failed"}
    assert pool.entry("server").reason.endswith("On own: It is damaged.")


def test_a_server_survives_rare_crashes_of_its_replica(make_pool):
    pool = make_pool("own")
    pool.submit("server", 10**6, words=["serve"])
    for _ in range(MAX_VAIN_EXITS):
        pool.run_until(lambda: pool.devices_of("server"))
        pool.log("server", "agent", member="own", state="ready")
        pool.machines["own"].refuses = {"server"}
        pool.run(3)
        pool.machines["own"].refuses = set()
    pool.run(3)
    assert states(pool) == {"server": "running"}


def test_a_run_waits_for_a_silent_machine_with_unsaved_steps(make_pool):
    pool = make_pool("second")
    pool.submit("job", 9)
    pool.run_until(lambda: pool.trained["job"] == 5)
    pool.machines["second"].is_reachable = False
    assert SILENCE_S + 5 < RETURN_S
    pool.run(int(SILENCE_S) + 5)
    assert not overview(pool.queue)["devices"][0]["is_present"]
    pool.machines["second"].is_reachable = True
    pool.drain()
    assert pool.trained["job"] == 9


def test_a_revoked_machine_keeps_no_key_of_a_running_job(make_pool):
    pool = make_pool("own", "second")
    pool.submit("job", 50, min_devices=1, max_devices=1)
    pool.machines["own"].held = "paused"
    pool.run_until(lambda: pool.trained["job"] == 3)
    pool.machines["own"].held = ""
    pool.paired.remove("second")
    pool.run_until(lambda: pool.devices_of("job") == {"own"})
    assert len(pool.starts["job"]) == 2
    assert [each["name"] for each in overview(pool.queue)["devices"]] == ["own"]
    assert pool.machines["own"].keys - pool.machines["second"].keys


def test_a_job_does_not_take_another_run_in_its_folder_for_its_own(make_pool):
    pool = make_pool("own")
    folder = pool.submit("job", 5).submission.run_path
    shutil.rmtree(folder)
    folder.mkdir()
    (folder / "events.jsonl").touch()
    pool.drain()
    assert "Another run has taken" in pool.entry("job").reason


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_every_job_ends_once_whatever_is_killed(make_pool, seed):
    rng = random.Random(seed)
    pool = make_pool("own", "second", "third")
    for number in range(5):
        pool.submit(f"job{number}", rng.randint(5, 30), rng.choice([-1, 0, 1]))
        for _ in range(2):
            pool.run(rng.randint(0, 5))
            machine = rng.choice([*pool.machines.values()])
            match rng.choice(["pool", "job", "machine", "pause", "reboot"]):
                case "pool":
                    pool.kill_pool() if pool.loop else pool.start_pool()
                case "job" if pool.alive():
                    pool.kill(rng.choice(pool.alive()))
                case "machine":
                    machine.run_id = ""
                    machine.is_reachable = not machine.is_reachable
                case "pause":
                    machine.held = "" if machine.held else "paused"
                case "reboot":
                    pool.reboot()
    pool.start_pool()
    for machine in pool.machines.values():
        machine.is_reachable = True
        machine.held = ""
    pool.drain()
    assert set(states(pool).values()) == {"done"}
    assert pool.finishes == dict.fromkeys(pool.num_steps, 1)


def test_the_dashboard_names_the_project_and_the_machine_of_an_ended_job(make_pool):
    pool = make_pool("own")
    pool.submit("job", 5)
    pool.drain()
    (job,) = DashboardQueue(pool.queue).describe()["jobs"]
    assert (job["project"], job["devices"]) == (str(pool.folder), ["own"])
