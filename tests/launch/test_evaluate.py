"""A trained agent is tested with its best weights."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie.errors import JobError
from coterie.launch.evaluate import TrainedAgent


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("runs")
    task = coterie.PPO("CartPole-v1", steps_per_epoch=64, test_episodes=2)
    options: Any = {"runs": folder, "show": lambda event: None, "batch": 64}
    return coterie.train(task, until={"steps": 1}, **options).folder


def test_the_same_seed_plays_the_same_episodes(run: Path) -> None:
    agent = TrainedAgent.of(run)
    assert agent.weights == run / "best.safetensors"
    found = agent.test(30, seed=1)
    assert found.keys() == {"return", "spread", "success", "length"}
    assert (found["return"], found["success"]) == (found["length"], None)
    assert agent.test(30, seed=1) == found != agent.test(30, seed=2)


def test_recording_needs_a_package(
    run: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setitem(sys.modules, "PIL", None)
    with pytest.raises((JobError, ImportError)):
        TrainedAgent.of(run).record(tmp_path / "a.gif", seed=0)


def test_other_runs_are_refused(tmp_path: Path) -> None:
    task = "task: {model: 'm:n', train: 'm:t', test: 'm:t'}\noptimizer: 'torch.optim:SGD'\n"
    (tmp_path / "job.yaml").write_text(f"name: a\n{task}batch: 1\nuntil: {{epochs: 1}}\n")
    with pytest.raises(JobError, match="this run is of kind supervised"):
        TrainedAgent.of(tmp_path)
