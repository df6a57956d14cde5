"""Runs that learn from a replay go on with it, and settings that do not fit are refused."""

from __future__ import annotations

from typing import Any

import pytest
import torch

import coterie
from coterie.errors import JobError


@pytest.mark.parametrize("kind", [coterie.DQN, coterie.SAC])
def test_a_resumed_run_has_its_replay(kind: Any, tmp_path: Any) -> None:
    environment = "CartPole-v1" if kind is coterie.DQN else "Pendulum-v1"
    task = kind(
        environment,
        learning_starts=32,
        buffer_size=40,
        replay_batch=8,
        test_episodes=1,
        num_environments=4,
    )
    options = {"runs": tmp_path, "show": lambda event: None, "batch": 16}
    whole = coterie.train(task, until={"steps": 5}, **options).weights()
    half = coterie.train(task, until={"steps": 3}, **options)
    resumed = coterie.train(task, until={"steps": 5}, resume=half.folder, **options).weights()
    assert all(torch.equal(whole[name], resumed[name]) for name in whole)
    assert all(torch.isfinite(values).all() for values in resumed.values())


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (
            lambda: coterie.DQN("Pendulum-v1").build(),
            r"but Pendulum-v1 has continuous ones\. Use `sac` or `ppo`",
        ),
        (
            lambda: coterie.SAC("CartPole-v1").build(),
            r"but CartPole-v1 has discrete ones\. Use `dqn` or `ppo`",
        ),
        (lambda: coterie.DQN("CartPole-v1", max_grad_norm=-1), "must be greater than 0"),
        (lambda: coterie.DQN("CartPole-v1", exploration=5), "must be between 0 and 1"),
        (
            lambda: coterie.DQN("CartPole-v1", priority=2),
            "`priority` must be between 0 and 1, but is 2",
        ),
        (
            lambda: coterie.SAC("Pendulum-v1", learning_starts=0),
            "`learning_starts` must be at least 1, but is 0",
        ),
    ],
)
def test_what_does_not_fit_is_refused(make: Any, message: str) -> None:
    with pytest.raises(JobError, match=message):
        make()
