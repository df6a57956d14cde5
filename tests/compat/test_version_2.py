"""Runs of format version 2 give the same predictions, keep their privacy ledger, and resume."""

import json
import re
import shutil
import sys
from pathlib import Path

import pytest

from coterie.config.job import load_job

VERSION_2 = Path(__file__).parent / "version_2"


@pytest.fixture
def enter(tmp_path, monkeypatch):
    """Return a function that copies a stored project and makes it the working directory."""

    def copy_and_enter(name):
        shutil.copytree(VERSION_2 / name, tmp_path / name)
        monkeypatch.chdir(tmp_path / name)

    monkeypatch.setattr(sys, "path", list(sys.path))
    yield copy_and_enter
    sys.modules.pop("wine_task", None)


@pytest.mark.parametrize(("project", "run"), [("table", "wine"), ("guests", "cellars")])
def test_predictions_are_the_same(enter, coterie, project, run):
    enter(project)
    coterie("predict", run, "new.csv", "--out", "again.json")
    stored, new = (json.loads(Path(name).read_text()) for name in ("answers.json", "again.json"))
    assert [row["prediction"] for row in new] == [row["prediction"] for row in stored]
    for new_row, stored_row in zip(new, stored, strict=True):
        assert new_row["output"] == pytest.approx(stored_row["output"], abs=1e-5)


@pytest.mark.parametrize(
    ("project", "steps"), [("table", 30), ("guests", 6), ("pole", 10), ("loop", 20)]
)
def test_logs_are_read(enter, coterie, project, steps):
    enter(project)
    (run,) = Path("runs").iterdir()
    assert run.name in coterie("top", run, "--once")
    assert re.search(rf"\b{steps}\b", coterie("logs", run))
    assert [each["state"] for each in coterie("runs", "--json")["runs"]] == ["done"]


def test_decisions_and_samples_are_checked(enter, coterie):
    enter("table")
    assert coterie("explain", "wine", "--json")["decisions"][0]["chosen"]["strategy"]
    assert coterie("audit", "wine", "--json")["exact"]


def test_a_spent_privacy_budget_stays_spent(enter, coterie):
    enter("guests")
    ledger = Path("runs/cellars/privacy.json")
    before = json.loads(ledger.read_text())["ledger"]
    coterie("federate", "job.yaml", "--simulate", "--resume", "--set", "until.rounds=9")
    assert json.loads(ledger.read_text())["ledger"] == before
    assert Path("runs/cellars/latest").read_text().strip() == "step-6"
    assert load_job(Path("runs/cellars/job.yaml")).federation.split is None  # as it began


def test_a_policy_plays_as_well_and_resumes(enter, coterie):
    enter("pole")
    assert coterie("evaluate", "pole", "--episodes", 4, "--json")["return"] >= 400
    end = coterie("train", "job.yaml", "--resume", "--set", "until.epochs=6", "--json")
    assert end["steps"] == 12


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("project", "command", "steps"),
    [
        ("table", "train job.yaml --resume --set until.epochs=8 --json", 40),
        ("loop", "run --agents 1 --resume --json train.py 6", 30),
    ],
)
def test_a_run_on_agents_resumes(desk, project, command, steps):
    shutil.copytree(VERSION_2 / project, desk.folder, dirs_exist_ok=True)
    end = desk.run(*command.split())
    assert (end.code, end.answer["steps"]) == (0, steps), end.err
    (run,) = desk.runs.iterdir()
    starts = [event for event in desk.events(run.name) if event["kind"] == "run"]
    assert starts[-1]["resumed_from"] == f"step {steps - 10}"
