"""Policies that were stored without a `space_version` keep the scaling that they were trained with.

The release that wrote the runs in `version_2/policies` also computed `expected.json`.
"""

from __future__ import annotations

import json
import shutil
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import coterie as package
from coterie.errors import JobError

STORED = Path(__file__).parent / "version_2" / "policies"
EXPECTED = json.loads((STORED / "expected.json").read_text())
INPUTS = {
    "grid": torch.arange(12).reshape(1, 2, 2, 3).to(torch.uint8),
    "panel": torch.arange(1297.0)[None] % 3,
}


@pytest.fixture(autouse=True)
def policies(tmp_path, monkeypatch):
    shutil.copytree(STORED, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    yield
    sys.modules.pop("old_worlds", None)


def outputs_of(name, step="best"):
    return package.load(name, step, device="cpu", raw=True)(INPUTS[name])[0].tolist()


@pytest.mark.parametrize("name", INPUTS)
def test_loading_and_evaluating_give_what_they_gave(name, coterie):
    assert outputs_of(name) == pytest.approx(EXPECTED[name]["outputs"], abs=1e-7)
    found = coterie("evaluate", name, "--episodes", "5", "--seed", "1", "--json")
    assert found["return"] == pytest.approx(EXPECTED[name]["return"], rel=1e-5)


def test_actions_are_those_that_the_environment_got():
    grid, panel = (package.load(name, device="cpu")(x)[0].tolist() for name, x in INPUTS.items())
    assert grid == pytest.approx([20 + 10 * EXPECTED["grid"]["outputs"][0]])
    assert panel == pytest.approx(EXPECTED["panel"]["outputs"], abs=1e-7)  # never scaled


@pytest.mark.parametrize("name", INPUTS)
def test_resuming_learns_what_it_learned(name, coterie):
    for num_steps in (3, 4):  # the second time from a checkpoint of this release
        coterie("train", f"{name}.yaml", "--resume", "--set", f"until.steps={num_steps}", "--json")
    assert outputs_of(name, "latest") == pytest.approx(EXPECTED[name]["resumed_outputs"], abs=1e-6)


def test_resuming_from_python_learns_the_same():
    from old_worlds import Grid

    settings = {"n_epochs": 2, "minibatches": 1, "steps_per_epoch": 16, "test_episodes": 2}
    task = package.PPO(Grid, width=2, num_environments=1, normalise=False, **settings)
    sgd = partial(torch.optim.SGD, lr=0.01)
    package.train(task, sgd, 16, {"steps": 4}, resume="runs/grid", show=lambda event: None)
    expected = EXPECTED["grid"]["resumed_outputs"]
    assert outputs_of("grid", "latest") == pytest.approx(expected, abs=1e-6)


def test_a_new_network_takes_the_scaling_of_old_weights():
    from old_worlds import Grid

    model = package.PPO(Grid, width=2, normalise=False).build()
    model.load_state_dict(load_file("runs/grid/best.safetensors"))
    assert model(INPUTS["grid"])[0].tolist() == pytest.approx(EXPECTED["grid"]["outputs"], abs=1e-7)


def test_a_run_cannot_be_resumed_with_other_scaling():
    from coterie.config.job import load_job
    from coterie.launch.start.choose_trainer import pin_versions

    job = load_job(Path("grid.yaml"), ["task.space_version=2"])
    with pytest.raises(JobError, match="trained with space_version 1"):
        pin_versions(job, Path("runs/grid/checkpoints/step-2"))
