"""Against Flower's own servers, started here on loopback. `nox -s flower` installs Flower."""

import contextlib
import importlib.util
import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import psutil
import pytest

from coterie import flower
from coterie.errors import JobError, TrainingError
from tests.support.patience import Patience

HAS_FLOWER = importlib.util.find_spec("flwr") is not None
JOB = """
name: mine
task:
  model: mine:net
  train: coterie.tasks.digits:train_set
  test: coterie.tasks.digits:test_set
  metrics: {accuracy: coterie.tasks.digits:accuracy}
optimizer: {call: torch.optim:SGD, with: {lr: 0.5}}
batch: 32
"""
MODEL = "from torch import nn\ndef net(): return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))"
PROJECT = """
[project]
name = "theirs"
version = "1.0.0"
[tool.flwr.app]
publisher = "test"
components = {serverapp = "theirs:server", clientapp = "theirs:client"}
"""
APP = """
import json, os, numpy as np
from flwr.app import Array, ArrayRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedProx
from coterie.flower import client_app

client = client_app()
server = ServerApp()

@server.main()
def main(grid, context):
    first = {"1.weight": np.zeros((10, 64), "f"), "1.bias": np.zeros(10, "f")}
    one = dict(min_train_nodes=1, min_evaluate_nodes=1, min_available_nodes=1)
    arrays = ArrayRecord({name: Array(values) for name, values in first.items()})
    result = FedProx(proximal_mu=0.01, **one).start(grid, arrays, num_rounds=1)
    with open(os.environ["SCORES"], "w") as file:
        json.dump(dict(result.evaluate_metrics_clientapp.get(1, {})), file)
"""
OLDER_SERVER = """
import json, os, sys
from flwr.server import ServerConfig, start_server, strategy
one = dict(min_fit_clients=1, min_evaluate_clients=1, min_available_clients=1)
mean = strategy.FedAvg(evaluate_metrics_aggregation_fn=lambda each: each[0][1], **one)
history = start_server(server_address=sys.argv[1], config=ServerConfig(3), strategy=mean)
with open(os.environ["SCORES"], "w") as file:
    json.dump({name: each[-1][1] for name, each in history.metrics_distributed.items()}, file)
"""
OLDER_CLIENT = """
import sys, coterie.flower, flwr.client
flwr.client.start_client(server_address=sys.argv[1], client=coterie.flower.client("job.yaml"))
"""


class Programs:
    """Flower's programs, which ask nobody outside for anything."""

    def __init__(self, folder):
        self.folder, self.started = folder, []
        self.environment = os.environ | {
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
            "FLWR_HOME": str(folder),
            "no_proxy": "127.0.0.1",
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "SCORES": str(folder / "scores.json"),
        }

    def start(self, *command):
        self.started.append(subprocess.Popen(command, cwd=self.folder, env=self.environment))

    def processes(self):
        living = [psutil.Process(each.pid) for each in self.started if each.poll() is None]
        return living + [child for each in living for child in each.children(recursive=True)]

    def retry(self, attempt):
        patience = Patience(lambda: [each.pid for each in self.started])
        while not patience.is_over() and not any(each.poll() for each in self.started):
            with contextlib.suppress(OSError, ValueError):
                return attempt()
            time.sleep(0.2)
        pytest.fail("a program has failed, or hangs")

    def await_port(self, port):
        self.retry(lambda: socket.create_connection(("127.0.0.1", int(port))).close())

    def scores(self):
        return self.retry(lambda: json.loads((self.folder / "scores.json").read_text()))


@pytest.fixture
def programs(tmp_path):
    if not HAS_FLOWER:
        pytest.skip("needs Flower")
    (tmp_path / "job.yaml").write_text(JOB)
    (tmp_path / "mine.py").write_text(MODEL)
    yield (programs := Programs(tmp_path))
    for process in programs.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    for process in programs.started:
        process.wait()


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return str(server.getsockname()[1])


@pytest.mark.processes
@pytest.mark.slow
def test_a_job_learns_as_the_client_app_of_a_supernode(programs, tmp_path):
    address = f"127.0.0.1:{(port := free_port())}"
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "pyproject.toml").write_text(PROJECT)
    (tmp_path / "app" / "theirs.py").write_text(APP)
    (tmp_path / "config.toml").write_text(
        f'[superlink]\ndefault = "here"\n[superlink.here]\naddress = "{address}"\ninsecure = true\n'
    )
    programs.start("flower-superlink", "--insecure", "--host", "127.0.0.1", "--port", port)
    programs.await_port(port)
    node = ("--port", free_port(), "--node-config", f'job="{tmp_path / "job.yaml"}"')
    programs.start("flower-supernode", "--insecure", "--superlink", address, *node)
    programs.start("flwr", "run", "./app", "here")
    assert programs.scores()["accuracy"] > 0.7


@pytest.mark.processes
@pytest.mark.smoke
def test_a_job_learns_for_a_server_of_the_older_interface(programs):
    address = f"127.0.0.1:{(port := free_port())}"
    programs.start("python", "-c", OLDER_SERVER, address)
    programs.await_port(port)
    programs.start("python", "-c", OLDER_CLIENT, address)
    assert programs.scores()["accuracy"] > 0.85


def test_the_app_answers_messages_and_names_a_missing_job(programs, tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    from flwr.app import ArrayRecord, Context, Message, Metadata, RecordDict

    def ask(kind, arrays, **node_config):
        metadata = Metadata(1, "1", 0, 1, "", "", time.time(), 600.0, kind)
        message = Message(content=RecordDict({"model": arrays}), metadata=metadata)
        return flower.client_app()(message, Context(1, 1, node_config, RecordDict(), {})).content

    job, zeros = str(tmp_path / "job.yaml"), ArrayRecord([np.zeros((10, 64)), np.zeros(10)])
    trained = ask("train", zeros, job=job)
    scores = ask("evaluate", trained["model"], job=job)["metrics"]
    assert (trained["metrics"]["num-examples"], scores["num-examples"]) == (1437, 360)
    assert scores["accuracy"] > 0.7
    with pytest.raises(JobError, match="--node-config"):
        ask("train", zeros)


def test_the_text_of_an_error_stays_in_the_clients_log(caplog):
    with pytest.raises(TrainingError) as caught, flower._errors_kept_here():
        float("a patient's name")
    assert "patient" in caplog.text
    assert "patient" not in str(caught.value)


def test_the_missing_package_is_named(monkeypatch):
    monkeypatch.delitem(sys.modules, "flwr", raising=False)
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(JobError, match=r"pip install .flwr"):
        flower.client_app()
