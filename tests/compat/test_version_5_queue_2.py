"""A queue of version 2 runs its chain, forecasts and ratings open, and a batch job resumes."""

import csv
import importlib
import os
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
import safetensors.numpy

from tests.support import commands, stored_runs

STORED = stored_runs.COMPAT / "version_5_queue_2"
WEIGHTS_MODIFIED_NS = 1798888896593592532
RESUME = "predict net.safetensors rows.npy --model nets:Net --use shape=[2] --out out.csv --resume"


@pytest.fixture
def enter(tmp_path, monkeypatch):
    """Return a function that copies a stored project and makes it the working directory."""

    def enter_project(project):
        monkeypatch.chdir(shutil.copytree(STORED / project, tmp_path / project))
        monkeypatch.setattr(sys, "path", list(sys.path))

    return enter_project


@pytest.fixture
def queue(desk, enter, monkeypatch):
    """Restore the stored queue. It records absolute paths, so they are replaced by real ones."""
    root = desk.folder

    def relocated(path):
        text = path.read_text().replace("srv/stored", root.as_posix().removeprefix("/"))
        return text.replace("/srv/installed/bin", str(Path(sys.executable).parent))

    enter("queue")
    desk.folder = root / "queue"
    for code in desk.runs.glob("*.code"):
        (code / "note.txt").symlink_to(desk.folder / "note.txt")
    private = root / "home/.config/coterie/private"
    private.mkdir(mode=0o700, parents=True)
    for variables in (STORED / "private").iterdir():
        (private / variables.name).touch(mode=0o600)
        (private / variables.name).write_text(relocated(variables))
    (root / "pool").mkdir(mode=0o700)
    with closing(sqlite3.connect(root / "pool/queue.sqlite")) as database:
        database.executescript(relocated(STORED / "queue.sql"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(root / "home/.config"))
    monkeypatch.setenv("COTERIE_POOL", str(root / "pool"))
    yield
    desk.folder = root  # The desk ends the remaining processes that name this path.


def test_the_queue_keeps_its_waiting_jobs(queue, coterie):
    jobs = coterie("queue", "--json")["jobs"]
    assert {job["name"]: job["state"] for job in jobs} == {"signs": "queued", "later": "queued"}


@pytest.mark.processes
@pytest.mark.smoke
def test_a_chain_of_waiting_jobs_runs_its_submitted_code(queue, desk, coterie):
    for name in "script.py", "task.py":
        Path(name).write_text("raise SystemExit('This was edited after the submission.')")
    desk.start("pool", "--listen", "127.0.0.1:0")
    end = desk.run("wait", "--json", "later")
    assert (end.code, end.answer["jobs"][0]["state"]) == (0, "done"), end
    assert Path("answer.txt").read_text() == "frozen input\n"
    assert "exactly once" in coterie("audit", "runs/signs")


@pytest.mark.smoke
@pytest.mark.parametrize(("run", "inputs"), [("sales", "sales.csv"), ("ratings", "pairs.csv")])
def test_forecasts_and_ratings_are_the_same(enter, run, inputs):
    enter("tables")
    stored_runs.check_all_columns(run, inputs)


@pytest.mark.smoke
def test_a_forecast_resumes(enter, coterie):
    enter("tables")
    assert coterie("train", "sales.yaml", "--resume", "--epochs", "4", "--json")["steps"] == 352


@pytest.fixture
def _batch_job(enter, monkeypatch):
    enter("batch")
    # The model sleeps for each row, and an edit of its file would make it another model.
    monkeypatch.syspath_prepend(Path.cwd())
    nets = importlib.import_module("nets")
    monkeypatch.setattr(nets, "time", SimpleNamespace(sleep=lambda _: None))


@pytest.mark.smoke
@pytest.mark.usefixtures("_batch_job")
@pytest.mark.parametrize("has_same_date", [True, False])
def test_a_batch_job_resumes_with_its_stored_rows(has_same_date):
    if has_same_date:  # The job has stored the weights' modification time, which git does not keep.
        os.utime("net.safetensors", ns=(WEIGHTS_MODIFIED_NS, WEIGHTS_MODIFIED_NS))
    output = commands.coterie(RESUME).output
    assert "2,816" in output
    assert ("computed again" not in output) == has_same_date
    rows = csv.DictReader(Path("out.csv").read_text().splitlines())
    assert [float(row["output"]) for row in rows] == [4 + 2 * index for index in range(4000)]


@pytest.mark.usefixtures("_batch_job")
def test_a_batch_job_refuses_other_weights_of_the_same_size():
    weights = safetensors.numpy.load_file("net.safetensors")
    changed = {name: each * 1.01 for name, each in weights.items()}
    safetensors.numpy.save_file(changed, "net.safetensors")
    assert "give other outputs" in " ".join(commands.coterie(RESUME, 2).output.split())
    assert not Path("out.csv").exists()
