"""Runs of format version 4 give the same predictions, and resume.

The runs that need optional libraries are tested in `tests/libraries/test_stored_runs.py`.
"""

import pytest

from tests.support import stored_runs


def test_typed_columns_give_the_same_predictions(tmp_path, monkeypatch):
    stored_runs.enter_project("orders", tmp_path, monkeypatch)
    stored_runs.check_predictions("orders", "new.csv")


@pytest.mark.parametrize(
    ("project", "run", "audit"),
    [
        ("orders", "orders", "exactly once"),
        ("post", "sft", "exactly once"),
        ("post", "dpo", "exactly once"),
        ("post", "grpo", "not finished an epoch"),
        ("post", "taught", "exactly once"),
        ("ranks", "train", "no record to audit"),
    ],
)
def test_logs_are_read(coterie, tmp_path, monkeypatch, project, run, audit):
    stored_runs.enter_project(project, tmp_path, monkeypatch)
    folder = tmp_path / "runs" / run
    assert run in coterie("top", folder, "--once")
    assert "checkpoint" in coterie("logs", folder)
    assert coterie("explain", folder).strip()
    assert audit in coterie("audit", folder)


@pytest.mark.processes
@pytest.mark.slow
def test_a_run_on_typed_columns_resumes(desk, monkeypatch):
    stored_runs.enter_project("orders", desk.folder, monkeypatch)
    stored_runs.check_resuming("orders", "until.epochs=4", 40)


@pytest.mark.slow
@pytest.mark.processes
def test_real_ranks_resume_for_another_epoch(desk):
    """The stored run had two ranks, and finished two epochs of four steps."""
    stored_runs.copy_project("ranks", desk.folder)
    end = desk.run("run", "--agents", 2, "--resume", "--json", "train.py", 3)
    assert (end.code, end.answer["steps"]) == (0, 12), end.err
    starts = [event for event in desk.events("train") if event["kind"] == "run"]
    assert starts[-1]["resumed_from"] == "step 8"
