"""A queue of version 1 keeps its sweep and runs its waiting job, and runs of version 5 resume.

The runs that need optional libraries are tested in `tests/libraries/test_stored_runs.py`.
"""

import json
import os
import re
import shutil
import sqlite3
from contextlib import closing

import pytest

from coterie.errors import JobError
from coterie.pool import control
from coterie.pool.queue import Queue, StopCause
from tests.support import stored_runs


@pytest.fixture
def queue(desk, monkeypatch):
    """Restore the stored queue. It records absolute paths, so they are replaced by real ones."""

    def relocated(path):
        return path.read_text().replace("/srv/stored/queue", desk.folder.as_posix())

    stored_runs.enter_project("queue", desk.folder, monkeypatch)
    for job in desk.runs.glob("*/job.yaml"):
        job.write_text(relocated(job))
    for code in desk.runs.glob("*.code"):
        shutil.copy("job.yaml", code)
    pool = desk.folder / ".pool"
    pool.mkdir(mode=0o700)
    monkeypatch.setenv("COTERIE_POOL", str(pool))
    with closing(sqlite3.connect(pool / "queue.sqlite")) as database:
        database.executescript(relocated(stored_runs.COMPAT / "version_5/queue.sql"))


def test_the_queue_keeps_its_sweep_and_its_waiting_job(queue, coterie):
    assert re.search(r"signs-sweep-2 .*0\.287", coterie("trials", "signs-sweep"))
    assert re.search(r"waiting .*queued", coterie("queue"))


def execute(statement):
    """Read or change the database without migrating it."""
    with closing(sqlite3.connect(Queue().path)) as database, database:
        return database.execute(statement).fetchall()


def test_the_migration_keeps_the_columns_and_happens_once(queue):
    columns = execute("PRAGMA table_info(jobs)")
    entries = Queue().entries()
    assert execute("PRAGMA table_info(jobs)") == columns
    assert execute("PRAGMA user_version") == [(2,)]
    assert [each.submission.plan.variables_path.exists() for each in entries] == [0, 0, 1]
    execute("DROP TABLE migrated")
    assert Queue().entries() == entries


def test_a_failed_job_is_resumed(queue, coterie):
    execute("UPDATE jobs SET state = 'failed', is_cancelled = 1, ended_s = 1 WHERE id = 3")
    assert re.search(r"waiting .*queued", coterie("resume", "waiting"))


def test_a_script_that_has_run_in_the_project_is_not_resumed(queue):
    script = "json_set(submission, '$.is_script', json('true'))"
    execute(f"UPDATE jobs SET submission = {script}, state = 'failed', started_s = 1, ended_s = 2")
    with pytest.raises(JobError, match="Submit it again"):
        control.resume(Queue(), [Queue().get(3)])


@pytest.mark.parametrize(
    ("reason", "cause"),
    [
        ("The search has stopped it. Its score is low.", StopCause.PRUNED),
        ("No device can run it.", StopCause.FAILED),
        ("", None),
    ],
)
def test_a_job_that_was_told_to_end_keeps_the_cause(queue, reason, cause):
    execute(f"UPDATE jobs SET is_cancelled = 1, reason = '{reason}' WHERE id = 3")
    assert Queue().get(3).stop_cause is cause


def test_the_devices_of_the_stored_pool_are_shown(queue, coterie):
    device = {"name": "desk", "kind": "cpu", "label": "CPU", "memory_bytes": 1, "held": ""}
    device |= {"run_id": "", "pairing_id": "0a", "is_own": True, "job": None, "is_present": True}
    execute(f"REPLACE INTO facts VALUES ('devices', '{json.dumps([device])}')")
    assert [each["name"] for each in coterie("queue", "--json")["devices"]] == ["desk"]


def test_the_code_of_an_old_sweep_is_deleted_with_its_last_trial(queue, desk, coterie):
    code = desk.runs / "signs-sweep.code"
    os.utime(code / "task.py", (0, 0))  # It was copied before the submission, as Git cannot tell.
    (code / "model.pt").touch()
    (code / "scores.json").write_text("{}")
    coterie("runs", "rm", "1")
    assert (code / "task.py").exists()
    coterie("runs", "rm", "signs-sweep")
    assert not (code / "task.py").exists()
    assert (code / "model.pt").exists()
    assert (code / "scores.json").exists()
    assert [each.name for each in Queue().entries()] == ["waiting"]


@pytest.mark.processes
@pytest.mark.smoke
def test_the_waiting_job_runs_its_submitted_code(queue, desk, coterie):
    (desk.folder / "task.py").write_text("raise SystemExit")
    desk.start("pool", "--listen", "127.0.0.1:0")
    assert desk.run("wait", "--json", "waiting").answer["jobs"][0]["state"] == "done"
    assert "exactly once" in coterie("audit", "runs/waiting")


@pytest.mark.processes
def test_a_trial_resumes_without_the_pool(queue, desk):
    run = "runs/signs-sweep-2"
    options = ("--resume-from", run, "--set", "until.epochs=3", "--json")
    end = desk.run("train", f"{run}/job.yaml", *options)
    assert (end.code, end.answer["steps"]) == (0, 12), end.err


@pytest.mark.parametrize(
    ("project", "run"), [("queue", "signs-sweep-1"), ("stages", "second"), ("keras", "fit")]
)
def test_logs_are_read(coterie, tmp_path, monkeypatch, project, run):
    stored_runs.enter_project(project, tmp_path, monkeypatch)
    folder = tmp_path / "runs" / run
    assert run in coterie("top", folder, "--once")
    assert "checkpoint" in coterie("logs", folder)
    assert coterie("explain", folder).strip()
