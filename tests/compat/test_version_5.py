"""A queue of version 1 keeps its sweep and runs its waiting job, and runs of version 5 resume.

The runs that need optional libraries are tested in `tests/libraries/test_stored_runs.py`.
"""

import re
import shutil
import sqlite3
from contextlib import closing

import pytest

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


def as_old_process(statement):
    with closing(sqlite3.connect(Queue().path)) as database, database:
        return database.execute(statement).fetchall()


def test_an_old_process_records_its_failure_after_new_commands_and_is_retried(queue, coterie):
    columns = as_old_process("PRAGMA table_info(jobs)")
    as_old_process("UPDATE jobs SET state = 'running' WHERE id = 3")
    coterie("submit", "train", "job.yaml")
    assert as_old_process("PRAGMA user_version") == [(1,)]
    assert as_old_process("PRAGMA table_info(jobs)") == columns
    as_old_process("UPDATE jobs SET state = 'failed', is_cancelled = 1, ended_s = 1 WHERE id = 3")
    assert as_old_process("SELECT job, state FROM ends") == [(3, "failed")]
    assert re.search(r"waiting .*queued", coterie("resume", "waiting"))


def test_a_trial_that_an_old_pool_has_pruned_keeps_that_cause(queue):
    as_old_process("UPDATE jobs SET is_cancelled = 1, reason = 'The search has stopped it. Its'")
    assert Queue().get(3).stop_cause is StopCause.PRUNED


def test_the_code_of_an_old_sweep_is_deleted_with_its_last_trial(queue, desk, coterie):
    code = desk.runs / "signs-sweep.code"
    (code / "model.pt").touch()
    coterie("runs", "rm", "1")
    assert (code / "task.py").exists()
    coterie("runs", "rm", "signs-sweep")
    assert not (code / "task.py").exists()
    assert (code / "model.pt").exists()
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
