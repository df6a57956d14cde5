"""A run is one experiment: resuming continues it, and nothing else changes it."""

import json
from pathlib import Path

import pytest
from safetensors.torch import load_file

from coterie.config.job import load_job
from coterie.runs.checkpoints.checkpoint import run_checkpoints
from coterie.runs.folder.parent import Parent, read_parent
from tests.support.commands import coterie

# The gradient is always 1, so each step lowers the weight by the learning rate.
RAMP = """
import torch

def model():
    layer = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(layer.weight)
    return layer

def rows():
    return torch.utils.data.TensorDataset(torch.ones(16, 1), torch.zeros(16, 1))

def loss(predictions, targets):
    return predictions.mean()
"""
JOB = """
name: ramp
task: {model: "ramp:model", train: "ramp:rows", test: "ramp:rows", loss: "ramp:loss"}
optimizer: {call: "torch.optim:SGD", with: {lr: 0.5}}
batch: 4
until: {epochs: 1}
"""
DECAY = """
scheduler:
  call: torch.optim.lr_scheduler:LinearLR
  with: {start_factor: 1.0, end_factor: 0.0, total_iters: 4}
  every: step
"""
RUN = Path("runs/ramp")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("ramp.py").write_text(RAMP)
    Path("job.yaml").write_text(JOB)


def weight(run):
    return load_file(run_checkpoints(run)[0] / "model.safetensors")["weight"].item()


def content(run):
    return {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}


def logged(run, kind):
    events = map(json.loads, (run / "events.jsonl").read_text().splitlines())
    return [event for event in events if event["kind"] == kind]


@pytest.mark.parametrize("agents", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_a_new_rate_applies_and_is_logged_from_the_checkpoint_on(agents):
    coterie("train job.yaml")
    coterie(f"train job.yaml --resume --epochs 2 --lr 0.125 --agents {agents} --exact")
    assert weight(RUN) == -4 * 0.5 - 4 * 0.125
    [changed] = logged(RUN, "changed")
    assert changed["step"] == 4
    assert changed["settings"] == {"optimizer.with.lr": [0.5, 0.125], "until.epochs": [1, 2]}


def test_a_longer_limit_stretches_a_decay_that_ended_with_the_run():
    Path("job.yaml").write_text(JOB + DECAY)
    coterie("train job.yaml")
    for epochs in (2, 3):
        before = weight(RUN)
        coterie(f"train job.yaml --resume --epochs {epochs}")
        rates = [0.5 * (1 - step / (4 * epochs)) for step in range(4 * epochs - 4, 4 * epochs)]
        assert before - weight(RUN) == pytest.approx(sum(rates), abs=1e-5)
    coterie("train job.yaml --resume --epochs 4 --set scheduler.with.total_iters=5")
    assert load_job(RUN / "job.yaml").scheduler.kwargs["total_iters"] == 5


@pytest.mark.parametrize(
    ("options", "name", "step"),
    [("runs/ramp --name longer", "longer", 8), ("runs/ramp/checkpoints/step-4", "ramp-2", 4)],
)
def test_another_name_or_an_earlier_checkpoint_gets_a_new_run(options, name, step):
    coterie("train job.yaml")
    coterie("train job.yaml --resume-from runs/ramp/checkpoints/step-4 --epochs 2")
    before = content(RUN)
    coterie(f"train job.yaml --resume-from {options} --epochs 3 --lr 0.25")
    assert content(RUN) == before
    branch = Path("runs", name)
    assert weight(branch) == -step * 0.5 - (12 - step) * 0.25
    file = RUN / f"checkpoints/step-{step}/model.safetensors"
    parent = Parent.of_weights(RUN, str(step), [file]).model_dump() | {"has_optimizer_state": True}
    assert logged(branch, "run")[0]["parent"] == read_parent(branch).model_dump() == parent
    assert read_parent(RUN) is None


def test_a_resume_need_not_repeat_the_name_but_another_job_file_gets_a_new_run():
    coterie("train job.yaml --name first")
    coterie("train job.yaml --resume-from runs/first --epochs 2")
    Path("other.yaml").write_text(JOB.replace("name: ramp", "name: other"))
    coterie("train other.yaml --resume-from runs/first --epochs 3")
    assert {run.name: weight(run) for run in Path("runs").iterdir()} == {"first": -4, "other": -6}
