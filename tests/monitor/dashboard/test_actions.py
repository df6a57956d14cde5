"""What the page offers for a run or a job, and what it says about it."""

import asyncio
import json
from contextlib import nullcontext

import pytest

from coterie.monitor.dashboard.catalog import RunCatalog, jobs_by_run
from coterie.pool.dashboard import DashboardQueue
from coterie.runs.folder.run_lock import exclusive_use
from tests.support.dashboard import SCRIPT_JOB, append, event, job_run, queue_of

STEPPED = event("progress", 1, steps=5, can_resume=True)
UNSAVED = event("progress", 1, steps=5, can_resume=False)


def status_of(folder, is_running=False, queue=None):
    catalog = RunCatalog([folder], pool=queue and DashboardQueue(queue))
    (run,) = catalog.watch([folder.name]).values()
    with exclusive_use(folder) if is_running else nullcontext():
        asyncio.run(run.catch_up())
    job = jobs_by_run(catalog.queue()).get(folder.name)
    return json.loads(run.sections(folder.name, job)["status"])


def actions_of(queue):
    jobs = RunCatalog(pool=DashboardQueue(queue)).queue()["jobs"]
    return {job["name"]: {each.name: each for each in job["actions"]} for job in jobs}


@pytest.mark.parametrize(
    ("job", "events", "can_save", "consequence"),
    [
        ("batch: 8", [event("run")], True, "You can resume it later"),
        (SCRIPT_JOB, [event("run"), STEPPED], True, "You can resume it later"),
        (SCRIPT_JOB, [event("run"), UNSAVED], False, "progress will be lost"),
        (SCRIPT_JOB, [event("run")], False, "progress will be lost"),
        (None, [event("run", agents=1)], False, "progress will be lost"),
        (None, [event("run", model="m", url="http://here")], False, "open requests"),
        (None, [event("run", model="m")], False, "Ctrl-C"),
        (None, [event("run", batch=8)], False, "Ctrl-C"),
        ("batch: 8", [event("run", simulated=True)], False, "Ctrl-C"),
    ],
)
def test_only_a_run_that_can_save_offers_it_and_promises_to_resume(
    tmp_path, job, events, can_save, consequence
):
    folder = job_run(tmp_path, *events, job=job) if job else append(tmp_path, *events)
    *others, stop = status_of(folder, is_running=True)["actions"]
    assert [each["name"] for each in others] == ["save"] * can_save
    assert consequence in stop["consequence"]
    assert ("resume" in stop["consequence"]) == can_save
    assert status_of(folder)["actions"] == []


@pytest.mark.parametrize(("progress", "can_resume"), [(STEPPED, True), (UNSAVED, False)])
def test_a_stopped_script_is_offered_a_resume_only_if_it_would_continue(
    tmp_path, progress, can_resume
):
    stopped = event("stopped", 2, reason="interrupted", resumable=True)
    folder = job_run(tmp_path, event("run"), progress, stopped, job=SCRIPT_JOB)
    assert status_of(folder)["can_resume"] == can_resume


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ["stop", "cancel", "high", "low"]),
        ({"priority": 1}, ["stop", "cancel", "normal"]),
        ({"is_held": True, "priority": -1}, ["resume", "cancel", "normal"]),
        ({"state": "running", "is_held": True}, ["cancel", "high", "low"]),
        ({"state": "running", "is_cancelled": True}, []),
        ({"state": "cancelled", "ended_s": 1e12}, ["resume"]),
        ({"state": "done", "ended_s": 1e12}, []),
    ],
)
def test_a_job_offers_what_its_state_allows(tmp_path, changes, expected):
    queue = queue_of(tmp_path, net={})
    queue.update(1, {}, **changes)
    assert [*actions_of(queue)["net"]] == expected


@pytest.mark.parametrize(
    ("values", "progress", "consequence"),
    [
        ({}, [], "You can resume it later"),
        ({"is_script": True}, [STEPPED], "You can resume it later"),
        ({"is_script": True}, [STEPPED, UNSAVED], "progress will be lost"),
        ({"is_command": True}, [], "progress will be lost"),
        ({"is_command": True, "is_resumable": True}, [], "continues from its own files"),
    ],
)
def test_a_running_job_says_what_it_would_lose(tmp_path, values, progress, consequence):
    queue = queue_of(tmp_path, net=values)
    append(tmp_path / "runs/net", event("run"), *progress)
    queue.update(1, {}, state="running", started_s=1.0)
    assert all(consequence in actions_of(queue)["net"][a].consequence for a in ("stop", "cancel"))
    queue.update(1, {}, state="queued", is_held=True)
    label = "Restart" if "lost" in consequence else "Resume"
    assert actions_of(queue)["net"]["resume"].label == label


def test_stop_and_cancel_name_all_jobs_that_run_after_this_one(tmp_path):
    queue = queue_of(tmp_path, net={}, other={}, score={"after": 1}, report={"after_jobs": [3]})
    actions = actions_of(queue)
    assert actions["net"]["stop"].consequence.endswith("until you resume it: score, report.")
    assert actions["net"]["cancel"].consequence.endswith("will fail: score, report.")
    assert "after it" not in actions["other"]["cancel"].consequence


def test_the_run_of_a_waiting_job_has_that_jobs_state_and_buttons(tmp_path):
    queue = queue_of(tmp_path, net={})
    folder = job_run(tmp_path / "runs/net", event("run"), event("stopped", reason="interrupted"))
    status = status_of(folder, queue=queue)
    assert (status["state"], [a["path"] for a in status["actions"]]) == ("queued", ["jobs/1/stop"])
    (row,) = RunCatalog([folder], pool=DashboardQueue(queue)).table()["rows"]
    assert row["State"] == "queued"


def test_a_failed_job_says_that_a_resume_ignores_corrections(tmp_path):
    queue = queue_of(tmp_path, net={}, later={"after": 1})
    queue.update(1, {}, state="failed", started_s=1.0, ended_s=1e12)
    queue.update(2, {}, state="failed", ended_s=1e12)
    stopped = event("stopped", reason="KeyError", ok=False, resumable=True)
    status = status_of(job_run(tmp_path / "runs/net", event("run"), stopped), queue=queue)
    assert "submit the job again" in status["failure"]["advice"]
    assert not status["can_resume"]
    assert actions_of(queue)["net"]["resume"].consequence == status["failure"]["advice"]
    assert not actions_of(queue)["later"]  # It returns with the job that it runs after.
    queue_of(tmp_path, net={})
    first, *_ = RunCatalog(pool=DashboardQueue(queue)).queue()["jobs"]
    assert not first["actions"]  # The new job has taken its run.
