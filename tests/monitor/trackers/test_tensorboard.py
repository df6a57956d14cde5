"""Jobs and scripts reach TensorBoard, whose own reader gives what the event log has."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.errors import JobError
from coterie.runs.folder.overview import delete_run
from tests.support.desk import COTERIE
from tests.support.tracked_runs import logged_losses, tensorboard_of, train

SCRIPT = """
import torch, coterie
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.eye(4).repeat(2, 1), batch_size=4)
me = coterie.join(track="tensorboard")
model, sgd, loader = me.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
for epoch in me.epochs(3):
    for batch in loader:
        loss = model(batch).square().mean()
        loss.backward()
        sgd.step()
        sgd.zero_grad()
    me.score(merit=epoch)
"""


def curve(folder, name):
    return [(point.step, point.value) for point in tensorboard_of(folder).Scalars(name)]


def check_losses(folder):
    assert curve(folder, "train/loss") == [(n, np.float32(v)) for n, v in logged_losses(folder)]


@pytest.mark.slow
@pytest.mark.processes
def test_a_run_is_sent_afterwards_and_goes_on_when_resumed(tmp_path):
    folder = train(tmp_path).folder
    assert CliRunner().invoke(app, ["track", str(folder), "tensorboard"]).exit_code == 0
    train(tmp_path, steps=10, resume=folder, track=["tensorboard"])
    check_losses(folder)
    assert [step for step, _ in curve(folder, "eval/hits@1")] == [2, 4, 6, 8, 10]
    (settings,) = tensorboard_of(folder).PluginTagToContent("hparams").values()
    assert b"optimizer.with.lr" in settings
    assert delete_run(folder) == []


@pytest.mark.slow
@pytest.mark.processes
def test_a_federation_is_tracked(tmp_path):
    import torch

    import coterie

    pairs = torch.utils.data.TensorDataset(torch.eye(4), torch.arange(4))
    task = coterie.Supervised("eye", torch.nn.Linear(4, 4), pairs, pairs)
    options = {"runs": tmp_path, "track": "tensorboard"}
    folder = coterie.federate(task, torch.optim.SGD, 2, {"rounds": 3}, 2, **options).folder
    check_losses(folder)
    assert [step for step, _ in curve(folder, "train/round_loss")] == [1, 2, 3]


@pytest.mark.processes
def test_a_script_alone_is_tracked(tmp_path, monkeypatch):
    from coterie.scripts.user_loop.tracked_script import open_run

    monkeypatch.chdir(tmp_path)
    with open_run:
        exec(SCRIPT, names := {})
    (folder,) = Path("runs").iterdir()
    assert curve(folder, "train/loss")[-1] == (6, names["loss"].item())
    assert curve(folder, "eval/merit") == [(2, 0), (4, 1), (6, 2)]
    assert (folder / "final.safetensors").exists()


@pytest.mark.slow
@pytest.mark.processes
def test_a_script_on_two_agents_is_tracked_once(tmp_path):
    (tmp_path / "loop.py").write_text(SCRIPT)
    command = [sys.executable, COTERIE, "run", "--agents", "2", "loop.py"]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=600)
    check_losses(tmp_path / "runs/loop")
    assert curve(tmp_path / "runs/loop", "eval/merit") == [(2, 0), (4, 1), (6, 2)]


@pytest.mark.parametrize(
    ("name", "message"),
    [("tensorbord", "Did you mean tensorboard"), ("wandb", "pip install .?wandb")],
)
def test_an_unknown_or_missing_tracker_is_refused_at_once(tmp_path, monkeypatch, name, message):
    train(tmp_path / "first")  # imports what a run needs
    monkeypatch.delitem(sys.modules, "wandb", raising=False)
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(JobError, match=message):
        train(tmp_path / "second", track=name)
    assert not (tmp_path / "second").exists()
