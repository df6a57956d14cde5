"""Each kind of job runs on a stand-in for Apple's GPU, which has no float64."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.launch.choose_trainer import launch
from tests.support import stand_in_gpu as gpu

pytestmark = [pytest.mark.processes, pytest.mark.long]

EXAMPLES = Path(__file__).parents[2] / "examples"
JOBS = {
    "01_digits/job.yaml": [],
    "05_unsupervised/kinds.yaml": [],
    "09_knowledge/job.yaml": ["knowledge.every=1"],
    "17_reinforcement/cartpole.yaml": [],
    "17_reinforcement/cartpole_dqn.yaml": [],
    "17_reinforcement/pendulum.yaml": [],
    "18_many_agents/tictactoe.yaml": [],
}


@pytest.fixture
def gpu_operations():
    compute, seen = gpu.compute, set()

    def record(op, args, kwargs):
        if args and isinstance(args[0], gpu.GpuTensor):
            seen.add(op)
        return compute(op, args, kwargs)

    with gpu.stand_in_gpu("mps") as patch:
        patch.setattr(gpu, "compute", record)
        yield seen


@pytest.mark.parametrize("name", JOBS)
def test_a_job_trains(name: str, tmp_path: Path, gpu_operations: set) -> None:
    job = coterie.load_job(EXAMPLES / name, ["agents=1", "until={steps: 3}", *JOBS[name]])
    result = launch(job, runs=tmp_path, resume=None, show=lambda event: None)
    assert result.exit_code == 0, result.summary.get("error")
    assert gpu_operations


def test_a_federation_trains(tmp_path: Path, gpu_operations: set) -> None:
    job = EXAMPLES / "19_federated/job.yaml"
    words = ["federate", str(job), "--simulate", "--set=until.rounds=2", f"--runs={tmp_path}"]
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    assert gpu_operations


def test_a_script_trains(tmp_path: Path, gpu_operations: set, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    runpy.run_path(str(EXAMPLES / "04_own_loop.py"))["main"](1)
    assert "epoch 0: accuracy" in capsys.readouterr().out
    assert gpu_operations
