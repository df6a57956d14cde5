"""MLflow, Trackio and W&B give back a resumed run by their own readers; a notebook shows one."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from coterie.monitor.trackers.backends import MLflow, Row, TrackedRun
from tests.support.tracked_runs import logged_losses, train

pytestmark = pytest.mark.processes

WEIGHTS = {"best.safetensors", "model.safetensors"}


@pytest.fixture(autouse=True)
def offline(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("TRACKIO_SPACE_ID", "TRACKIO_SERVER_URL", "TRACKIO_PROJECT", "WANDB_PROJECT"):
        monkeypatch.delenv(name, raising=False)
    for name in ("TRACKIO_DIR", "WANDB_DIR", "WANDB_DATA_DIR", "WANDB_CACHE_DIR", "IPYTHONDIR"):
        monkeypatch.setenv(name, str(tmp_path))
    for name in ("MLFLOW_DISABLE_TELEMETRY", "DO_NOT_TRACK", "HF_HUB_OFFLINE"):
        monkeypatch.setenv(name, "true")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", f"sqlite:///{tmp_path}/mlflow.db")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")


def resumed_run(tracker):
    folder = train("runs", track=tracker).folder
    return train("runs", steps=10, track=tracker, resume=folder).folder


def test_mlflow():
    mlflow = pytest.importorskip("mlflow")
    folder, client = resumed_run("mlflow"), mlflow.MlflowClient()
    (run,) = client.search_runs([client.get_experiment_by_name("eye").experiment_id])
    history = client.get_metric_history(run.info.run_id, "train/loss")
    assert [(point.step, point.value) for point in history] == logged_losses(folder)
    assert {"eval/hits_1", "system/samples_per_s"} <= run.data.metrics.keys()
    assert (run.data.params["until.steps"], run.data.tags["resumed.until.steps"]) == ("6.0", "10.0")
    assert run.info.status == "FINISHED"
    stored = Path(client.download_artifacts(run.info.run_id, "model/model.safetensors"))
    assert stored.read_bytes() == (folder / "checkpoints/step-10/model.safetensors").read_bytes()


def test_mlflow_keeps_metrics_with_similar_names_apart_after_a_resume(tmp_path):
    mlflow = pytest.importorskip("mlflow")
    first = MLflow(TrackedRun(tmp_path, {"limit>": 1, "limit<": 2}, ""))
    first.log([Row(1, 0.0, {"error>1": 1.0})])
    resumed = MLflow(TrackedRun(tmp_path, {}, first.run_id))
    resumed.log([Row(2, 1.0, {"error<1": 2.0, "error>1": 3.0})])
    client = mlflow.MlflowClient()
    stored = client.get_run(first.run_id).data
    curves = {
        stored.tags[f"original.{name}"]: [
            point.value for point in client.get_metric_history(first.run_id, name)
        ]
        for name in stored.metrics
    }
    assert curves == {"error>1": [1.0, 3.0], "error<1": [2.0]}
    assert stored.params == {"limit_greater-than_": "1", "limit_less-than_": "2"}


def test_trackio():
    trackio = pytest.importorskip("trackio")
    folder = resumed_run("trackio")
    (run,) = trackio.Api().runs("eye")
    rows = trackio.SQLiteStorage.get_logs("eye", run.name)
    assert [(r["step"], r["train/loss"]) for r in rows if "train/loss" in r] == logged_losses(
        folder
    )
    assert run.config["optimizer.with.lr"] == 0.1
    trackio.init("eye", name="reader")
    stored = Path(trackio.use_artifact(f"model-{run.name}:latest").download())
    trackio.finish()
    assert {path.name for path in stored.iterdir()} == WEIGHTS


@pytest.mark.smoke
def test_wandb():
    pytest.importorskip("wandb")
    folder, records = resumed_run("wandb"), {}
    for file in sorted(Path("wandb").glob("offline-run-*/*.wandb")):
        command = [sys.executable, "-m", "wandb", "leet", "inspect", "--json", str(file)]
        for record in map(json.loads, subprocess.check_output(command).splitlines()):
            records.setdefault(record["type"], []).append(record.get(record["type"]))
    rows = [each["item"] for each in records["history"] if "train/loss" in each["item"]]
    assert [(row["global_step"], row["train/loss"]) for row in rows] == logged_losses(folder)
    first, second = records["run"]
    assert first["run_id"] == second["run_id"]
    assert second["config"]["update"]["until.steps"] == 10
    assert {each["path"] for each in records["artifact"][-1]["manifest"]["contents"]} == WEIGHTS


CELL = """
import torch, coterie
pairs = torch.utils.data.TensorDataset(torch.eye(4), torch.arange(4))
task = coterie.Supervised("eye", lambda: torch.nn.Linear(4, 4), pairs, pairs)
result = coterie.train(task, torch.optim.Adam, 2, {"steps": 40})
"""


def test_a_notebook_shows_a_run_and_its_plot():
    nbclient, v4 = pytest.importorskip("nbclient"), pytest.importorskip("nbformat").v4
    notebook = v4.new_notebook(cells=[v4.new_code_cell(CELL), v4.new_code_cell("result.plot()")])
    training, plot = nbclient.execute(notebook).cells
    screen, curves = [each.data for each in training.outputs if each.output_type == "display_data"]
    assert "test_loss" in screen["text/html"]
    assert "result" in screen["text/plain"]
    assert "image/png" in curves
    assert "image/png" in plot.outputs[-1].data
