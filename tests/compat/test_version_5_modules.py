"""Timed rounds, a combined forecast and k-means of 0.23.0 predict as before, and resume.

The encoder needs transformers, and is tested in `tests/libraries/test_stored_runs.py`.
"""

import functools
import sys
from pathlib import Path

import pytest
import yaml

from coterie import Clusters, KMeans, PerCentre, train
from tests.support import stored_runs


@pytest.fixture(autouse=True)
def project(desk, monkeypatch):
    stored_runs.enter_version("version_5_modules", desk.folder, monkeypatch)
    monkeypatch.syspath_prepend(desk.folder)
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


def test_k_means_resumes_under_its_public_names(capsys):
    import clusters

    model = functools.partial(KMeans, num=3)
    task = Clusters("clusters", model, clusters.samples, clusters.samples)
    result = train(task, PerCentre, batch=32, until={"epochs": 3}, resume="runs/clusters")
    assert result.summary["steps"] == 12
    assert "changed" not in capsys.readouterr().err
    stored = yaml.safe_load(Path("runs/clusters/job.yaml").read_text())
    assert stored["task"]["model"]["call"] == "coterie:KMeans"
    assert stored["optimizer"]["call"] == "coterie:PerCentre"
