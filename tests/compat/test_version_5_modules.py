"""Timed rounds, a combined forecast and k-means of 0.23.0 predict as before, and resume.

The encoder needs transformers, and is tested in `tests/libraries/test_stored_runs.py`.
"""

import sys

import pytest

from tests.support import stored_runs


@pytest.fixture(autouse=True)
def project(desk, monkeypatch):
    stored_runs.enter_version("version_5_modules", desk.folder, monkeypatch)
    yield
    for module in "task", "clusters":
        sys.modules.pop(module, None)


@pytest.mark.parametrize(
    ("run", "inputs"), [("timed", "points.npy"), ("sales", "sales.csv"), ("clusters", "points.npy")]
)
def test_predictions_are_the_same(run, inputs):
    stored_runs.check_all_columns(run, inputs)


def test_a_combined_forecast_resumes(coterie):
    assert coterie("train", "sales.yaml", "--resume", "--epochs", "4", "--json")["steps"] == 304


@pytest.mark.slow
@pytest.mark.processes
def test_timed_rounds_resume(coterie):
    assert coterie("train", "timed.yaml", "--resume", "--json")["steps"] == 512
    assert "exactly once" in coterie("audit", "runs/timed")
