"""The first layers fit what an agent perceives."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from gymnasium.spaces import Box, Dict, Discrete, Tuple
from torch import nn

import coterie
from coterie.errors import JobError
from coterie.tasks.environments import Spaces, make_environments
from coterie.tasks.reinforcement.networks import Scaled, default_body
from tests.support.small_worlds import World


@pytest.mark.parametrize("shape", [(40, 40, 3), (4, 40, 40)])
def test_images_have_their_channels_at_either_end(shape: tuple[int, ...]) -> None:
    spaces = Spaces(shape, num_actions=2, observation_dtype=np.uint8)
    images = torch.randint(256, (2, *shape), dtype=torch.uint8)
    scale = Scaled(spaces, is_normalised=True)  # by their range alone
    assert not scale.is_normalised
    scaled = scale(images)
    assert 0.9 < scaled.max() <= 1
    assert default_body(spaces, 64, nn.ReLU)(scaled).shape == (2, 512)


def test_statistics_of_parts_equal_those_of_the_whole() -> None:
    given = torch.randn(90, 2) * 3 + 5
    scaled = Scaled(Spaces((2,)), is_normalised=True)
    for part in given.split([10, 50, 30]):
        scaled.update(part)
    torch.testing.assert_close(scaled.mean, given.mean(0), rtol=1e-3, atol=1e-3)
    torch.testing.assert_close(scaled.variance, given.var(0, correction=0), rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (lambda: nn.Linear(5, 2), r"The model failed on observations of shape \(2, 4\)"),
        (lambda: nn.Unflatten(1, (2, 2)), r"The model must return features of shape \(2, any\)"),
    ],
)
def test_networks_that_do_not_fit_are_refused(model: Any, message: str) -> None:
    with pytest.raises(JobError, match=message):
        coterie.PPO("CartPole-v1", model).build()


def _bytes(*shape: int, high: int = 255) -> Box:
    return Box(0, high, shape, np.uint8)


def _showing(space: Any, observation: Any, actions: str = "start") -> Any:
    def make() -> World:
        world = World(actions, space)
        world.observe = lambda: (observation, {})
        return world

    return make


@pytest.mark.parametrize(
    ("space", "value", "expected"),
    [
        (_bytes(7, 7, 3), 8, 8.0),  # codes, as MiniGrid's
        (_bytes(7, 7, 3), 51, 0.2),  # a small image
        (_bytes(40, 40, 3), 8, 8 / 255),  # a dark one
        (_bytes(40, 40, 3, high=1), 1, 1.0),
        (_bytes(40, 40), 51, 0.2),
        (_bytes(8, 8), 51, 0.2),
        (_bytes(4, high=100), 50, 0.5),
    ],
)
def test_pixels_are_scaled_and_codes_are_not(space: Box, value: int, expected: float) -> None:
    world = _showing(space, np.full(space.shape, value, np.uint8))
    observations = torch.from_numpy(make_environments(world, 1, seed=0).reset(np.arange(1)))
    scaled = Scaled(coterie.PPO(world).spaces, is_normalised=False)(observations)
    assert scaled.unique().tolist() == pytest.approx([expected])


def test_the_parts_of_a_dict_are_scaled_separately() -> None:
    space = Dict(camera=_bytes(36, 36, 3), grid=_bytes(2, 2), speed=Box(0, 99, (1,)))
    seen = {"camera": np.full((36, 36, 3), 51), "grid": np.full((2, 2), 3), "speed": [40]}
    world = _showing(space, seen)
    observations = torch.from_numpy(make_environments(world, 1, seed=0).reset(np.arange(1)))
    spaces = coterie.PPO(world).spaces
    assert Scaled(spaces, False)(observations).unique().tolist() == pytest.approx([0.2, 3, 40])
    assert Scaled(spaces, True)(observations).unique().tolist() == pytest.approx([0.2, 3, 10])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "actions"),
    [(coterie.PPO, "start"), (coterie.DQN, "start"), (coterie.SAC, "bounded")],
)
@pytest.mark.parametrize(
    "space",
    [_bytes(36, 40), _bytes(2, 36, 40, 3), Dict(a=Discrete(2), b=Tuple([_bytes(3, 36, 40)]))],
    ids=["grey", "frames", "nested"],
)
def test_images_of_every_form_get_convolutions(space: Any, algorithm: Any, actions: str) -> None:
    settings = {} if algorithm is coterie.PPO else {"buffer_size": 16, "replay_batch": 2}
    task = algorithm(lambda: World(actions, space), width=4, num_environments=2, **settings)
    model = task.build()
    assert any(isinstance(layer, nn.Conv2d) for layer in model.modules())
    assert torch.isfinite(task.loss(model, task.collector(model).example()))


def test_an_observation_may_be_a_single_number() -> None:
    task = coterie.PPO(lambda: World("start", Box(0, 1, ())))
    assert len(task.play(task.build(), 2, seed=0).returns) == 2
