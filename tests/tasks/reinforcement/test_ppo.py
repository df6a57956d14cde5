"""Runs of PPO: they learn, repeat by their seed, and go on where they were stopped."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import coterie
from coterie.errors import JobError
from coterie.runs.log.event_log import read

QUICK = {"num_environments": 16, "n_epochs": 8, "minibatches": 4, "gamma": 0.98, "gae_lambda": 0.8}


def train(folder: Path, until: dict[str, float], task: Any = None, **options: Any) -> Any:
    task = task or coterie.PPO("CartPole-v1", steps_per_epoch=1024, test_episodes=5, **QUICK)
    options = {"runs": folder, "show": lambda event: None, "batch": 512, **options}
    return coterie.train(task, until=until, **options)


def is_equal(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> bool:
    return all(torch.equal(one[name], other[name]) for name in one | other)


@pytest.mark.slow
def test_it_learns(tmp_path: Path) -> None:
    optimizer = lambda parameters: torch.optim.Adam(parameters, lr=2e-3)  # noqa: E731
    result = train(tmp_path, {"return": 120, "steps": 20}, optimizer=optimizer)
    assert result.summary["metrics"]["return"] > 120  # 22 for random actions


@pytest.mark.slow
def test_a_seed_repeats_a_run_and_a_resumed_one_equals_it(tmp_path: Path) -> None:
    whole = train(tmp_path, {"steps": 5}, seed=3)
    again = train(tmp_path, {"steps": 3}, seed=3)
    assert not is_equal(whole.weights(), again.weights())
    resumed = train(tmp_path, {"steps": 5}, seed=3, resume=again.folder)
    assert is_equal(whole.weights(), resumed.weights())
    other = train(tmp_path, {"steps": 5}, seed=4)
    assert not is_equal(whole.weights(), other.weights())


def test_continuous_actions_and_ones_own_network(tmp_path: Path) -> None:
    network = lambda: nn.Sequential(nn.Linear(3, 8), nn.ReLU())  # noqa: E731
    task = coterie.PPO("Pendulum-v1", network, num_environments=2, test_episodes=1)
    result = train(tmp_path, {"steps": 2}, task, batch=64)
    assert result.summary["metrics"]["return"] < 0
    assert float(result.weights()["scaled.count"]) == pytest.approx(128, abs=0.1)


def test_failures_of_an_environment_are_in_the_log(tmp_path: Path) -> None:
    import gymnasium

    class Faulty(gymnasium.wrappers.TimeLimit):
        def __init__(self) -> None:
            super().__init__(gymnasium.make("CartPole-v1"), 500)

        def step(self, action: Any) -> Any:
            if self._elapsed_steps == 5:
                raise OSError("the simulator has crashed")
            return super().step(action)

    result = train(tmp_path, {"steps": 1}, coterie.PPO(Faulty, test_episodes=1), batch=64)
    warnings = [
        e["text"] for e in read(Path(result.folder) / "events.jsonl") if e["kind"] == "warning"
    ]
    assert any("`step` failed: OSError: the simulator has crashed" in text for text in warnings)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"environment": 3}, "`environment` must be a Gymnasium ID such as CartPole-v1"),
        ({"n_epochs": 0}, "`n_epochs` must be at least 1, but is 0"),
        ({"n_epochs": 2.5}, r"`n_epochs` must be a whole number, but is 2\.5"),
        ({"gae_lambda": "0,9"}, "`gae_lambda` must be between 0 and 1, but is '0,9'"),
        ({"gamma": 1.5}, r"`gamma` must be between 0 and 1, but is 1\.5"),
    ],
)
def test_faults_are_found_early(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(JobError, match=message):
        coterie.PPO(**{"environment": "CartPole-v1", **arguments}).build()


def test_other_tasks_still_need_an_optimizer_and_a_batch(tmp_path: Path) -> None:
    pairs = [(torch.ones(2), torch.tensor(0)), (torch.zeros(2), torch.tensor(1))]
    task = coterie.Supervised("two", nn.Linear(2, 2), pairs, pairs)
    with pytest.raises(JobError, match="optimizer"):
        coterie.train(task, until={"steps": 1}, batch=2, runs=tmp_path)
