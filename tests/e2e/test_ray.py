"""A job on a Ray cluster that is started for it, with Parquet data read by `ray.data`.

Its coordinator is killed, and with it Ray: the agent continues and is adopted.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

from coterie.runs.log.audit import audit
from tests.support import batch_jobs
from tests.support.ray_guard import starts_ray
from tests.support.served_run import infer, make_run, save_weights

pytestmark = [
    pytest.mark.processes,
    starts_ray,
]
NUM_TRAIN, NUM_TEST, NUM_PARTS = 600, 100, 3
MODULE = """
from pathlib import Path

import ray.data
from torch import nn

HERE = Path(__file__).parent


def table(name="train"):
    return ray.data.read_parquet(str(HERE / name)).select_columns(["inputs", "target"])


def net():
    return nn.Linear(8, 4)


def accuracy(predictions, targets):
    return (predictions.argmax(dim=1) == targets).double().mean().item()


def enough(predictions, targets):
    return float((HERE / "enough").exists())
"""
# The mocks record and stop each request, and the process that would send others.
START_WITH_MOCKS = """
import json
from unittest import mock

import requests

requested = mock.patch("requests.Session.request", side_effect=requests.ConnectionError).start()

import ray
from ray._private.accelerators import TPUAcceleratorManager

from coterie.engines.ray.__main__ import connect

api_server = mock.patch("ray._private.services.start_api_server", return_value=(None, None)).start()
TPUAcceleratorManager.get_current_node_num_accelerators = lambda: 4
{start}
print(json.dumps([requested.called, api_server.called]))
"""


def write(folder: Path, num: int) -> None:
    """A table in several files: vectors, and the index of the largest of the first four."""
    import pyarrow
    from pyarrow import parquet

    folder.mkdir()
    x = np.random.default_rng(num).standard_normal((num, 8)).astype(np.float32)
    for number, part in enumerate(np.array_split(x, NUM_PARTS)):
        vectors = pyarrow.FixedSizeListArray.from_arrays(pyarrow.array(part.reshape(-1)), 8)
        columns = {"row": np.arange(len(part)), "target": part[:, :4].argmax(1), "inputs": vectors}
        parquet.write_table(pyarrow.table(columns), folder / f"{number}.parquet")


@pytest.fixture
def home(desk: Any, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A home folder without a token, and no environment variables of a cluster."""
    home = Path(desk.folder, "home")
    home.mkdir()
    (home / "ray_bootstrap_config.yaml").write_text("{}")  # or Ray asks which cloud this is
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("TMPDIR", str(desk.folder))  # what agents say stays there
    for name in [name for name in os.environ if name.startswith("RAY_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("RAY_TMPDIR", tempfile.gettempdir())  # short: sockets lie below it
    return home


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "would_query"),
    [('connect("local")', False), ("ray.init('local', include_dashboard=False)", True)],
    ids=["coterie", "plain"],
)
def test_only_plain_ray_would_query_metadata_services(home, start, would_query) -> None:
    program = START_WITH_MOCKS.format(start=start)
    variables = os.environ | {"RAY_USAGE_STATS_ENABLED": "0"}
    output = subprocess.check_output([sys.executable, "-c", program], env=variables)
    assert json.loads(output.splitlines()[-1]) == [would_query, would_query]


def test_rows_of_parquet_are_learned_once_although_the_coordinator_dies(
    desk: Any, home: Path
) -> None:
    (desk.folder / "table.py").write_text(MODULE)
    write(desk.folder / "train", NUM_TRAIN)
    write(desk.folder / "test", NUM_TEST)
    test = {"call": "table:table", "with": {"name": "test"}}
    metrics = {"accuracy": "table:accuracy", "enough": "table:enough"}
    task = {"model": "table:net", "train": "table:table", "test": test, "metrics": metrics}
    words = {"until": {"enough": 1.0, "minutes": 20}, "agents": {"join_timeout_s": 120.0}}
    job = desk.job(task=task, batch=50, **words)
    ray = ("--engine", "ray", "--set", "engine.address=local")
    run = desk.start("train", job, *ray, "--json", "--runs", desk.runs)
    for state in ("joined", "ready"):  # each takes its time where others compute
        desk.await_event(lambda e, state=state: e["kind"] == "agent" and e["state"] == state)
    desk.await_event(lambda e: e["kind"] == "epoch")
    token = home / ".ray" / "auth_token"
    assert token.stat().st_mode & 0o777 == 0o600

    (name,) = {e["member"] for e in desk.events() if e["kind"] == "agent"}
    pid = desk.agent(name).pid
    psutil.Process(run.pid).children()[0].kill()
    back = desk.await_event(lambda e: e["kind"] == "coordinator")["seq"]
    placed = desk.await_event(
        lambda e: e["seq"] > back and e["kind"] == "placed" and f"{name} on node" in e["text"]
    )
    desk.await_event(lambda e: e["seq"] > placed["seq"] and e["kind"] == "epoch")
    assert desk.agent(name).pid == pid

    (desk.folder / "enough").touch()
    finished = desk.finish(run)
    assert finished.code == 0, finished.err
    assert (finished.answer["samples_lost"], finished.answer["samples_repeated"]) == (0, 0)
    assert finished.answer["epochs"] >= 2
    assert finished.answer["metrics"]["accuracy"] > 0.5  # rows and answers belong together
    assert audit(desk.events()).is_exact
    assert not desk.await_empty()


@pytest.mark.smoke
def test_ray_serve_answers_with_the_newest_weights(desk: Any, home: Path) -> None:
    run = make_run(desk.runs)
    ray = ("--engine", "ray", "--ray-address", "local", "--ship")
    server = desk.start("serve", "double", *ray, "--port", 0, "--runs", desk.runs)
    line = next((each for each in server.stdout if "Serving " in each), "")
    assert line, desk.finish(server).err
    url = line.split()[5]
    assert infer(url) == [2, 4]
    save_weights(run, 3)
    while infer(url) != [3, 6]:
        time.sleep(0.1)
    figures = desk.await_event(lambda e: e["kind"] == "serving", "serve-double")
    assert (figures["answered"] > 0, len(figures["replicas"])) == (True, 1)

    server.send_signal(signal.SIGTERM)
    finished = desk.finish(server)
    assert finished.code == 0, finished.err
    assert not desk.await_empty()


def test_why_a_replica_of_ray_serve_cannot_begin_is_said(desk: Any, home: Path) -> None:
    make_run(desk.runs)
    options = ("--engine", "ray", "--ray-address", "local", "--port", 0, "--runs", desk.runs)
    finished = desk.finish(desk.start("serve", "double", "--model", "doubling:nett", *options))
    assert finished.code == 2
    assert "could not open the model: Cannot load" in finished.err
    assert "nett" in finished.err
    assert not desk.await_empty()


def test_rows_are_predicted_on_ray(desk: Any, home: Path) -> None:
    batch_jobs.write_project(desk.folder, 500)
    options = ("--out", "out.jsonl", "--engine", "ray", "--ray-address", "local", "--agents", 2)
    finished = desk.finish(desk.start(*batch_jobs.PREDICT.split(), *options))
    assert finished.code == 0, finished.err
    assert batch_jobs.read_rows(desk.folder / "out.jsonl") == batch_jobs.expected(500)
    assert not desk.await_empty()
