"""A single agent obeys its `action_mask` in collection, in targets and in tests."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch
from gymnasium.spaces import Dict, Discrete, MultiBinary, MultiDiscrete
from gymnasium.wrappers import FrameStackObservation
from torch import nn

import coterie
from coterie.errors import JobError
from coterie.tasks.environments import make_environments
from coterie.tasks.reinforcement import Algorithm, tabular
from tests.support import small_worlds
from tests.support.small_worlds import Doors, World

TASKS = {
    "ppo": partial(coterie.PPO, n_epochs=1, minibatches=1),
    "recurrent": lambda world, **settings: coterie.PPO(
        world, lambda: nn.GRU(5 if world.keywords["place"] != "info" else 2, 4), **settings
    ),
    "dqn": partial(coterie.DQN, learning_starts=8, exploration_steps=16),
    "table": coterie.QLearning,
    "sarsa": coterie.SARSA,
}


@pytest.fixture(autouse=True)
def _forget_steps():
    torch.manual_seed(0)
    small_worlds.steps.clear()


@pytest.mark.slow
@pytest.mark.parametrize("place", ["info", "observation"])
@pytest.mark.parametrize("name", TASKS)
def test_no_forbidden_action_is_taken(name, place):
    task = TASKS[name](partial(Doors, place=place), num_environments=3)
    model = task.build()
    collector = task.collector(model)
    assert torch.isfinite(task.loss(model, list(collector.collect(50))[-1]))
    resumed = task.collector(model)
    resumed.restore(collector.state())
    list(resumed.collect(10))
    task.play(model, 4, seed=0)
    assert len(small_worlds.steps) >= 68
    assert {action for *_, action in small_worlds.steps} == {0, 1}
    assert small_worlds.num_forbidden() == 0
    assert not collector.remarks()


def test_ppo_learns_from_the_masked_distribution():
    task = coterie.PPO(Doors, num_environments=2)
    model = task.build()
    data = task.collector(model).example().data
    has_one_door = data.observations_N[:, 1] == 1
    assert data.log_probabilities_N[has_one_door].tolist() == [0.0] * 8
    logs, _ = model.log_probabilities(data.observations_N, data.actions_N, data.masks_NA)
    torch.testing.assert_close(logs, data.log_probabilities_N)


@pytest.mark.parametrize("double", [True, False])
def test_the_target_of_dqn_leaves_forbidden_actions_out(double):
    task = coterie.DQN(Doors, duelling=False, double=double, n_step=1, gamma=1.0)
    model = task.build()
    for network in (model.values, model.target.network):
        nn.init.zeros_(network.advantages.weight)
        network.advantages.bias.data = torch.tensor([5.0, 6.0, 100.0])
    batch = task.collector(model).example()
    task.loss(model, batch)
    # Door d is valued at 5 + d. It pays d, and only door 0, valued at 5, can follow.
    assert set(batch.data.errors_N[batch.data.goes_on_N > 0].tolist()) == {0.0}


@pytest.mark.parametrize("rule", ["q-learning", "sarsa"])
def test_the_target_of_a_table_leaves_forbidden_actions_out(rule):
    class Toll(Doors):
        def step(self, action):
            observation, reward, *rest = super().step(action)
            return observation, reward - 3, *rest

    table = tabular.learn_table(Toll(), 200, rule, rate=1.0, gamma=1.0, exploration=0.5)
    assert table.tolist() == [[-6, -5, -np.inf], [-3, -np.inf, -np.inf]]


def test_a_table_counts_from_the_start_of_its_spaces():
    world = World("start", Discrete(2, start=7))
    assert tabular.learn_table(world, 200, rate=1.0).tolist() == [[-5, -4, -3]] * 2


class Greedy(Algorithm):
    def build(self):
        return nn.Linear(2, 3)

    def collect(self, model, actor):
        steps = actor.play(lambda seen, action_mask: action_mask.sum(1) - 1)
        yield steps, actor.action_masks

    def loss(self, model, batch):
        raise NotImplementedError


class Careless(Greedy):
    def collect(self, model, actor):
        yield actor.play(lambda seen: torch.full((len(seen),), 2))


def test_an_algorithm_of_ones_own_gets_the_masks():
    task = Greedy(Doors, num_environments=1)
    model = task.build()
    model.bias.data = torch.tensor([0.0, 10.0, 20.0])
    ((steps, masks),) = (batch.data for batch in task.collector(model).collect(2))
    assert (steps.actions.tolist(), masks.tolist()) == ([1, 0], Doors.masks.tolist())
    assert task.play(model, 1, seed=0).returns == [1.0]


def test_an_algorithm_that_ignores_masks_is_reported():
    task = Careless(Doors)
    collector = task.collector(task.build())
    list(collector.collect(4))
    assert "action_mask forbids" in collector.remarks()[0]


def _masked(mask, actions):
    world = World(actions)
    world.observe = lambda: (0, {"action_mask": mask})
    return world


@pytest.mark.parametrize(
    ("mask", "allowed"),
    [(([0, 1], [1, 0, 1]), [3, 5]), (np.int8([0, 1, 1, 0, 1]), [3, 5]), ([0, 0, 0, 1, 0], [1, 4])],
)
def test_several_choices_are_masked_by_dimension(mask, allowed):
    environments = make_environments(partial(_masked, mask, "several"), 1, seed=0)
    environments.reset(np.arange(1))
    assert np.flatnonzero(environments.action_masks(np.arange(1))).tolist() == allowed


def test_a_mask_may_be_declared_as_multi_discrete():
    space = Dict(a=Discrete(2), action_mask=MultiDiscrete([2, 2, 2]))
    world = World("start", space)
    world.observe = lambda: ({"a": 0, "action_mask": np.array([0, 1, 1])}, {})
    environments = make_environments(lambda: world, 1, seed=0)
    environments.reset(np.arange(1))
    assert environments.action_masks(np.arange(1)).tolist() == [[False, True, True]]


def test_of_stacked_masks_the_newest_counts():
    def stacked():
        return FrameStackObservation(Doors("observation"), 2)

    environments, which = make_environments(stacked, 1, seed=0), np.arange(1)
    environments.reset(which)
    environments.step(which, np.array([0]))
    assert environments.action_masks(which).tolist() == [[True, False, False]]


def test_older_runs_open_despite_masks_of_another_size():
    task = coterie.PPO(partial(_masked, [1, 0], "start"), space_version=1)
    assert len(task.play(task.build(), 2, seed=0).returns) == 2


def test_masks_of_another_size_are_refused():
    with pytest.raises(JobError, match="2 entries instead of 3"):
        make_environments(partial(_masked, [1, 0], "start"), 1, seed=0).reset(np.arange(1))
    with pytest.raises(JobError, match=r"Declare it as MultiBinary\(3\)"):
        make_environments(partial(World, "start", Dict(action_mask=MultiBinary(2))), 1, seed=0)
