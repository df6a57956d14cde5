"""Every kind of run fails if its delivered model differs from the one that it has trained."""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import coterie
from coterie.config.job import parse_job
from coterie.launch.federate import launch_federation
from coterie.launch.start.choose_trainer import launch
from coterie.runs.folder.delivery import is_undeliverable
from coterie.serving.loading import delivery
from tests.split.threads import use_threads
from tests.support.commands import coterie as command
from tests.support.delivered import spoil_delivered_models, write_images, write_rows

ROOT = Path(__file__).resolve().parents[2]
PARTS = "tests.support.federations"
DATA = {"train": f"{PARTS}:samples", "test": {"call": f"{PARTS}:samples", "with": {"seed": 1}}}
OWN = {"model": f"{PARTS}:net", **DATA}
JOBS = {
    "own model": {"task": OWN},
    "multi-task": {
        "task": {"trunk": f"{__name__}:trunk", "tasks": {"a": OWN, "b": OWN}},
    },
    "separate tasks": {"task": {"kind": "separate", "tasks": {"a": OWN, "b": OWN}}},
    "autoencoder": {"task": {"kind": "autoencoder", "model": f"{__name__}:trunk", **DATA}},
    "contrastive": {"task": {"kind": "contrastive", "views": f"{__name__}:views", **OWN}},
    "policy": {
        "task": {
            "kind": "reinforcement",
            "environment": "CartPole-v1",
        }
    },
    "federation": {"task": OWN, "federation": {"guests": 2}, "until": {"rounds": 1}},
    "split": {
        "task": {**OWN, "model": f"{__name__}:Deep", "blocks": "blocks", "stages": 2},
        "agents": 2,
    },
}


def trunk():
    return torch.nn.Linear(4, 4)


def views(inputs):
    return inputs + torch.randn_like(inputs) / 10


class Deep(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = torch.nn.Sequential(trunk(), trunk())

    def forward(self, inputs):
        return self.blocks(inputs)


class Growing(torch.nn.Linear):
    """It gets a buffer in training, for which a new model has no place."""

    def forward(self, inputs):
        if self.training:
            self.register_buffer("seen", torch.ones(1))
        return super().forward(inputs)


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def start(keys, resume=None):
    values = {"name": "own", "optimizer": "torch.optim:SGD", "batch": 8, "until": {"steps": 2}}
    job = parse_job({**values, "root": str(ROOT), **keys})
    if job.federation:
        return launch_federation(job, True, Path("runs"), resume, len)
    return launch(job, Path("runs"), resume, len)


@pytest.mark.slow
@pytest.mark.parametrize("kind", JOBS)
def test_a_job_fails_only_while_its_model_differs(kind, monkeypatch):
    use_threads(monkeypatch)
    with spoil_delivered_models():
        result = start(JOBS[kind])
    assert (result.exit_code, "gives other outputs" in result.summary["error"]) == (1, True)
    with pytest.raises(coterie.JobError, match="gives other outputs"):
        coterie.load("own/a" if kind == "separate tasks" else "own")
    until = {"rounds" if kind == "federation" else "steps": 4}
    assert start({**JOBS[kind], "until": until}, result.folder).exit_code == 0


@pytest.mark.parametrize("data", ["rows.csv --label answer", "rows.csv --label amount", "photos"])
def test_built_in_models_are_checked(data):
    write_rows("age", "note", "amount", "answer")
    write_images("photos")
    with spoil_delivered_models():
        assert "gives other outputs" in command(f"train {data} --steps 1", 1).output


def test_a_model_without_room_for_a_copy_is_not_checked(monkeypatch):
    monkeypatch.setattr(delivery, "free_bytes", lambda device: 100)
    with spoil_delivered_models():
        assert start(JOBS["own model"]).exit_code == 0


def test_weights_that_do_not_fit_the_built_model():
    model = {"call": f"{__name__}:Growing", "with": {"in_features": 4, "out_features": 2}}
    assert start({"task": {**OWN, "model": model}}).exit_code == 1


SCRIPT = """
import torch, coterie

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
        self.scale = 1

    def forward(self, inputs):
        self.scale = 9 if self.training else self.scale
        return super().forward(inputs) * self.scale

rows = torch.utils.data.TensorDataset(torch.eye(2), torch.tensor([0, 1]))
task = coterie.Supervised("own", Net, rows, rows)
print(coterie.train(task, torch.optim.SGD, 2, {"steps": 1}, show=len).exit_code)
"""


@pytest.mark.slow
@pytest.mark.processes
def test_the_check_does_not_run_the_callers_script_again():
    Path("own.py").write_text(SCRIPT)
    done = subprocess.run([sys.executable, "own.py"], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["1"]


@pytest.mark.parametrize("kind", [torch.AcceleratorError, torch.OutOfMemoryError, TypeError])
def test_only_the_delivered_model_s_own_error_counts_as_a_difference(tmp_path, kind):
    def fail(module):
        raise kind("It has failed.")

    source = SimpleNamespace(path=tmp_path, learner="")
    with delivery.checking():
        delivery.compare(source, delivery.Probe(fail), [torch.zeros(1)], trunk)
    assert is_undeliverable(tmp_path) == (kind is TypeError)
