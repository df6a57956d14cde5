"""Each kind of job runs on a GPU without float64, and its model is served there."""

from __future__ import annotations

import runpy
import shlex
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.launch.self_test import against_trl, costs, report, runs
from coterie.launch.start.choose_trainer import launch
from coterie.serving.loading.open import open_model
from tests.support import served_run
from tests.support.http_server import serving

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
def on_gpu(gpu):
    gpu.configure(no_float64=True)
    with gpu.count() as counts:
        yield
    assert counts.launches


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[] if name < "06" else [pytest.mark.slow]) for name in JOBS]
)
def test_a_job_trains(on_gpu, name, tmp_path):
    job = coterie.load_job(EXAMPLES / name, ["agents=1", "until={steps: 3}", *JOBS[name]])
    result = launch(job, runs=tmp_path, resume=None, show=lambda event: None)
    assert result.exit_code == 0, result.summary.get("error")


@pytest.mark.slow
def test_a_federation_trains(on_gpu, tmp_path):
    job = EXAMPLES / "19_federated/job.yaml"
    words = ["federate", str(job), "--simulate", "--set=until.rounds=2", f"--runs={tmp_path}"]
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output


def test_a_script_trains_alone(on_gpu, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    runpy.run_path(str(EXAMPLES / "04_own_loop.py"))["main"](1)
    assert "epoch 0: accuracy" in capsys.readouterr().out


def test_a_server_predicts(on_gpu, tmp_path):
    with serving(open_model(served_run.make_run(tmp_path / "runs"))) as (port, _):
        assert served_run.infer(f"http://127.0.0.1:{port}") == [2, 4]


@pytest.mark.slow
@pytest.mark.processes
def test_one_join_offers_both_gpus_and_they_learn_what_the_cpu_learns(gpu, desk, monkeypatch):
    gpu.configure(mib="512 512", log=desk.folder / "counts")
    task = {"model": "shop:net", "train": "shop:samples", "test": "shop:samples"}
    keys = {"task": task, "until": {"steps": 8}, "exact": True}
    job = desk.job(**keys, agents={"local": 0, "remote": 2, "use_all": True})
    up = desk.start("up", job, "--listen", "127.0.0.1:0", "--json", "--runs", desk.runs)
    _, *join = shlex.split(next(line for line in up.stderr if "coterie join" in line))
    joined = desk.finish(desk.start(*join, "--name", "box", "--all-gpus"))
    assert joined.code == desk.finish(up).code == 0, joined.err
    assert joined.err.count("Device: Emulated GPU 0.5 GiB (cuda)") == 2
    assert {"box", "box-gpu1"} in [{*e["shares"]} for e in desk.events() if e["kind"] == "block"]
    assert all(steps[-1].launches for steps in gpu.logged_steps(desk.folder / "counts"))
    monkeypatch.setenv("COTERIE_DEVICE", "cpu")
    alone = coterie.load_job(desk.job("alone", **keys, name="alone", agents=1))
    launch(alone, desk.runs, None, lambda event: None)
    states = (coterie.load(desk.runs / name, "latest").state_dict() for name in ("small", "alone"))
    torch.testing.assert_close(*states)


@pytest.mark.slow
def test_the_self_test_tells_right_language_models_from_wrong_ones(gpu, tmp_path, monkeypatch):
    for name, value in {"WIDTH": 32, "NUM_BLOCKS": 1, "NEW_TOKENS": 3, "NUM_STEPS": 2}.items():
        monkeypatch.setattr(runs, name, value)
    for name, value in {"WIDTH": 64, "BATCH": 8, "NUM_TRIALS": 1}.items():
        monkeypatch.setattr(costs, name, value)
    gpu.configure(major=7)
    trial = runs.Trial(tmp_path, "cuda")
    checks = {name: check for name, (check, _) in report.all_checks(trial).items()}
    for name in ("fine-tuning", "generation", *(name for name in checks if "cost" in name)):
        passed, detail = checks[name]()
        assert passed, detail
        assert ("peak memory" in detail) == ("cost" in name)
    linear = torch.nn.functional.linear
    monkeypatch.setattr(
        torch.nn.functional, "linear", lambda x, *rest: linear(x, *rest) * (1 + 0.2 * x.is_cuda)
    )
    assert not checks["generation"]()[0]


@pytest.mark.slow
@pytest.mark.processes
def test_the_self_test_times_both_trainers_on_one_of_two_gpus(gpu, tmp_path, monkeypatch):
    monkeypatch.setitem(against_trl.SHAPES, "135M", (512, 32, 32, 1, 2, 1))
    gpu.configure(mib="2048 2048")
    assert "needs 7 GiB" in against_trl.compare_speed(tmp_path, "3B/4")[1]
    gpu.configure(log=(logs := tmp_path / "counts"))
    passed, detail = against_trl.compare_speed(tmp_path, "135M")
    assert passed
    assert "times as fast as TRL" in detail
    assert [len(steps) for steps in gpu.logged_steps(logs)] == [15, 15]
    assert [*tmp_path.iterdir()] == [logs]


@pytest.mark.slow
@pytest.mark.processes
def test_the_whole_self_test_passes(gpu, desk):
    gpu.configure(mib="1024 1024", major=7)
    finished = desk.run("doctor", "--self-test", "--json")
    assert all(check["passed"] for check in finished.answer["checks"]), finished.out
