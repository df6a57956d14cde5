"""Runs of format version 3 give the same predictions, and resume.

The runs that need optional libraries are tested in `tests/libraries/test_stored_runs.py`.
"""

import pytest
import torch
from safetensors.torch import load_file

from tests.support import stored_runs


def test_fitted_preprocessing_gives_the_same_predictions(tmp_path, monkeypatch):
    stored_runs.enter_project("people", tmp_path, monkeypatch)
    stored_runs.check_predictions("people", "new.csv")


@pytest.mark.parametrize("project", ["chat", "ddp", "people", "photos", "trainer"])
def test_logs_are_read(coterie, tmp_path, monkeypatch, project):
    stored_runs.enter_project(project, tmp_path, monkeypatch)
    for run in (tmp_path / "runs").iterdir():
        assert run.name in coterie("top", run, "--once")
        assert "checkpoint" in coterie("logs", run)


@pytest.mark.processes
@pytest.mark.slow
def test_a_run_on_a_table_resumes(desk, monkeypatch):
    stored_runs.enter_project("people", desk.folder, monkeypatch)
    stored_runs.check_resuming("people", "until.epochs=5", 75)


@pytest.mark.slow
@pytest.mark.processes
def test_an_interrupted_ddp_script_resumes_to_the_weights_of_torchrun(desk):
    """The stored run had two ranks, and stopped in its second epoch, after 7 of 20 steps."""
    stored_runs.copy_project("ddp", desk.folder)
    end = desk.run("run", "--agents", 2, "--exact", "--resume", "--json", "train.py")
    assert (end.code, end.answer["steps"]) == (0, 20), end.err
    starts = [event for event in desk.events("train") if event["kind"] == "run"]
    assert starts[-1]["resumed_from"] == "step 7"
    assert end.answer["ranks"] == 2
    torch.testing.assert_close(
        load_file(desk.folder / "final.safetensors"),
        load_file(desk.folder / "torchrun.safetensors"),
    )
