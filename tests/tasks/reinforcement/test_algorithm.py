"""One's own algorithms take exactly their steps, learn, and go on after a resume."""

from __future__ import annotations

import functools
import runpy
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch

import coterie
from coterie.errors import JobError
from coterie.training.learner import LearnerSetup, ModelLearner

EXAMPLE = Path(__file__).parents[3] / "examples" / "17_reinforcement" / "reinforce.py"
Reinforce = runpy.run_path(str(EXAMPLE))["Reinforce"]


def left(observations: Any) -> Any:
    return torch.zeros(len(observations), dtype=torch.long)


def test_the_example_learns() -> None:
    task = Reinforce("CartPole-v1", num_environments=16)
    learner = ModelLearner(LearnerSetup(task, functools.partial(torch.optim.Adam, lr=0.01)))
    before = learner.score()["return"]
    for _ in range(12):
        learner.step(range(800))
    assert before < 70 < learner.score()["return"]


def test_returns_stay_within_episodes_and_lost_steps_are_left_out() -> None:
    fails = iter([True, False, False])

    class Three(gymnasium.Env):
        observation_space = gymnasium.spaces.Box(0, 3, (1,))
        action_space = gymnasium.spaces.Discrete(2)

        def reset(self, **_: Any) -> Any:
            self.at = 0
            return np.zeros(1), {}

        def step(self, _action: int) -> Any:
            self.at += 1
            if self.at == 2 and next(fails):
                raise OSError("crashed")
            return np.full(1, self.at), 1.0, self.at == 3, False, {}

    task = Reinforce(Three, num_environments=2)
    [batch] = task.collector(task.build()).collect(7)
    assert batch.data.observations.flatten().tolist() == [0, 0, 1, 0, 2, 1]
    assert batch.data.returns(1.0, torch.full((6,), 10.0)).tolist() == [11, 3, 2, 12, 1, 11]


def test_its_memory_survives_a_resume(tmp_path: Path) -> None:
    totals = []

    class Counting(Reinforce):
        def collect(self, model: Any, actor: Any) -> Any:
            while actor.num_left:
                steps = actor.play(left, 8)
                actor.memory["total"] = actor.memory.get("total", 0) + steps.rewards.sum()
                yield steps
            totals.append(int(actor.memory["total"]))

    options = {"runs": tmp_path, "show": lambda event: None, "batch": 20}
    half = coterie.train(Counting("CartPole-v1"), until={"steps": 1}, **options)
    coterie.train(Counting("CartPole-v1"), until={"steps": 2}, resume=half.folder, **options)
    assert totals == [20, 40]


@pytest.mark.parametrize(
    ("collect", "message"),
    [
        (
            lambda actor: [actor.play(left, 3)],
            r"left 5 of its 8 steps untaken\. Call `actor\.play`",
        ),
        (lambda actor: actor.play(left), "Use `yield` instead of `return`"),
        (
            lambda actor: [actor.play(left), actor.play(left)],
            r"`actor\.play` needs at least 1 step, but got 0",
        ),
        (
            lambda actor: [actor.play(torch.argmax)],
            r"8 observations\. Return one action for each observation",
        ),
    ],
)
def test_mistakes_are_named(collect: Any, message: str) -> None:
    class Wrong(Reinforce):
        def collect(self, model: Any, actor: Any) -> Any:
            return collect(actor)

    task = Wrong("CartPole-v1")
    with pytest.raises(JobError, match=message):
        list(task.collector(task.build()).collect(8))
