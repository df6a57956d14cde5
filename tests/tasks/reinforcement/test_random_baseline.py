"""The baseline of a policy is the return of uniformly random legal actions."""

from functools import partial

import pytest
import torch

import coterie
from coterie.tasks.environments import probe
from tests.support.small_games import Nim, Signs
from tests.support.small_worlds import Doors, World

MANY = {"test_episodes": 50}


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        (coterie.PPO("CartPole-v1", **MANY), 22),
        (coterie.QLearning(Doors, **MANY), 0.5),  # It would be 2 without the masks.
        (coterie.SAC(partial(World, "bounded"), **MANY), 40),
        (coterie.IPPO(Signs, **MANY), 5 / 6),
        (coterie.SelfPlay(Nim, **MANY), 0),
        (coterie.IPPO(Nim, **MANY), None),  # All policies have a mean return of 0.
    ],
)
def test_the_return_of_random_actions(task, expected):
    state = torch.get_rng_state()
    found = task.trivial_scores(None)[1].get("return")
    assert found == (expected and pytest.approx(expected, rel=0.3))
    assert torch.equal(state, torch.get_rng_state())


def test_its_cost_is_bounded(monkeypatch):
    monkeypatch.setattr(probe, "MAX_RANDOM_STEPS", 100)
    with pytest.raises(TimeoutError):
        coterie.PPO("CartPole-v1").trivial_scores(None)
