"""A loaded, served or exported policy returns the action that its environment takes."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
from gymnasium.spaces import Box
from safetensors.torch import load_file
from torch import nn

import coterie
from coterie.errors import JobError
from coterie.serving.exports.export import export_model
from coterie.serving.loading.open import open_model
from coterie.tasks.reinforcement import Algorithm
from tests.support import small_worlds
from tests.support.small_games import Nim, Signs
from tests.support.small_worlds import Doors, World

SMALL = {"width": 4, "num_environments": 1, "steps_per_epoch": 16, "test_episodes": 1}


def memory():
    return nn.GRU(5, 4)


@dataclass(frozen=True, eq=False)
class Plain(Algorithm):
    def build(self):
        return nn.Sequential(nn.Linear(5, self.spaces.num_actions or self.spaces.action_size))

    def collect(self, model, actor):
        yield actor.play(self.policy(model))

    def loss(self, model, batch):
        return sum(each.square().sum() for each in model.parameters())


class Contrary(Plain):
    def policy(self, model):
        return lambda observations: -model(observations)


def train(task):
    tasks = task if isinstance(task, list) else [task]
    adam = partial(torch.optim.Adam, lr=0.1)
    return coterie.train(tasks, adam, 16, {"steps": 1}, show=lambda event: None).folder


def played(task, model):
    """Observations of a test, and the actions that the environment got."""
    small_worlds.steps.clear()
    task.play(model, 8, seed=0)
    states, _, actions = zip(*small_worlds.steps, strict=True)
    observations = torch.eye(5)[list(states)]
    return observations[:, None] if -1 in task.input_shape else observations, np.array(actions)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "actions"),
    [
        *((coterie.PPO, name) for name in small_worlds.ACTIONS),
        (partial(coterie.PPO, model=memory), "bounded"),
        (partial(coterie.PPO, model=memory), "start"),
        (partial(coterie.DQN, learning_starts=8), "several"),
        (partial(coterie.SAC, learning_starts=14, replay_batch=4), "bounded"),
        (coterie.QLearning, "start"),
        (Plain, "bounded"),
        (Plain, "start"),
        (Contrary, "bounded"),
    ],
)
def test_actions_are_those_of_a_test(project, algorithm, actions):
    task = algorithm(partial(World, actions=actions), **SMALL)
    folder = train(task)
    raw, model = (coterie.load(folder, device="cpu", raw=raw) for raw in (True, False))
    observations, expected = played(task, raw)
    np.testing.assert_allclose(model.action(observations), expected, rtol=1e-5, atol=1e-6)
    np.testing.assert_array_equal(played(task, model)[1], expected)  # not scaled twice
    assert (type(model), [*model.state_dict()]) == (type(raw), [*raw.state_dict()])

    served = open_model(folder, device="cpu").predict({"input": observations.numpy()})
    is_scaled = not task.spaces.is_discrete and algorithm is not Contrary
    assert [*served] == (["output"] if is_scaled else ["output", "action"])
    np.testing.assert_allclose([*served.values()][-1], expected, rtol=1e-5, atol=1e-6)
    np.testing.assert_array_equal(served["output"], model(observations).detach())
    if not is_scaled:
        assert torch.equal(model(observations), raw(observations))

    unscaled = open_model(folder, device="cpu", use={"raw": True})
    (found,) = unscaled.predict({"input": observations.numpy()}).values()
    np.testing.assert_array_equal(found, raw(observations).detach())


def test_a_loaded_policy_can_be_copied_and_traced(project):
    model = coterie.load(
        train(coterie.PPO(partial(World, actions="bounded"), **SMALL)), device="cpu"
    )
    observations = torch.eye(5)
    expected, copied = model(observations), copy.deepcopy(model)
    batch = ({0: torch.export.Dim.DYNAMIC},)
    program = torch.export.export(model, (observations,), dynamic_shapes=batch).module()
    assert torch.equal(model(observations_B=observations), expected)
    torch.testing.assert_close(program(observations), expected)
    assert torch.equal(model.forward(observations), expected)
    assert torch.equal(model.greedy(observations), type(model).forward(model, observations))
    nn.init.constant_(model.policy[1].bias, 50.0)
    assert torch.equal(copied(observations), expected)
    assert model(observations).unique().tolist() == [30.0]


def test_a_task_from_a_notebook_is_passed_as_the_model(project, capsys):
    task = coterie.PPO(lambda: World("bounded"), name="heater", **SMALL)
    folder = train(task)
    assert coterie.load(folder, model=task, device="cpu")(torch.eye(5)).min() >= 10
    coterie.load(folder, model=task.build())
    assert "returns the raw outputs" in capsys.readouterr().err


def test_separate_tasks_have_their_own_actions(project):
    tasks = [coterie.PPO(partial(World, actions=n), name=n, **SMALL) for n in ("start", "bounded")]
    folder = train(tasks)
    for task in tasks:
        model = coterie.load(f"{folder}/{task.name}", device="cpu")
        observations, expected = played(task, model)
        np.testing.assert_allclose(model.action(observations), expected, rtol=1e-5)


def test_a_mask_in_info_is_a_second_input(project):
    folder = train(coterie.PPO(Doors, **SMALL))
    model = open_model(folder, device="cpu")
    inputs = {"input": np.float32([[1, 0]] * 3), "action_mask": np.eye(3, dtype=np.int8)}
    assert [each.name for each in model.inputs] == [*inputs]
    assert model.predict(inputs)["action"].tolist() == [0, 1, 2]

    export_model(model, "torch-export", project / "doors.pt2")
    program = torch.export.load(project / "doors.pt2").module()
    assert program(*map(torch.from_numpy, inputs.values()))[1].tolist() == [0, 1, 2]
    export_model(model, "safetensors", project / "doors.safetensors")
    assert load_file("doors.safetensors").keys() == load_file(folder / "best.safetensors").keys()

    with pytest.raises(JobError, match=r"one mask of the shape \(3,\)"):
        coterie.load(folder, device="cpu").action(torch.eye(2), [1, 0, 1])


@pytest.mark.slow
def test_a_recurrent_policy_is_traced_for_one_length(project):
    folder = train(coterie.PPO(World, memory, **SMALL))
    with pytest.raises(JobError, match="one length only"):
        export_model(open_model(folder, use={"raw": True}), "torch-export", project / "memory.pt2")
    export_model(open_model(folder, use={"shape": [2, 5]}), "torch-export", project / "memory.pt2")
    episodes = torch.eye(5)[:4].reshape(2, 2, 5)
    _, actions = torch.export.load(project / "memory.pt2").module()(episodes)
    assert torch.equal(actions, coterie.load(folder, device="cpu").action(episodes))


def test_a_mask_in_the_observation_is_read_from_it(project):
    model = open_model(train(coterie.DQN(partial(Doors, place="observation"), **SMALL)))
    observations = np.float32([[1, 0, *mask] for mask in np.eye(3)])
    assert model.predict({"input": observations})["action"].tolist() == [0, 1, 2]


def test_players_get_the_actions_that_their_game_takes(project):
    folder = train(coterie.IPPO(Signs, **SMALL))
    model, observations = coterie.load(folder, device="cpu"), torch.tensor([[[0.0, 1]] * 3])
    observations[0, 2] = torch.tensor([1.0, 0])
    expected = model.act(Signs(), {"picker_0": 1, "picker_1": 1, "dial": [1]})
    rows = [[expected["picker_0"], 0], [expected["picker_1"], 0], expected["dial"]]
    served = open_model(folder, device="cpu").predict({"input": observations.numpy()})
    for found in (served["action"], served["output"], model(observations).detach()):
        np.testing.assert_allclose(found[0], rows, rtol=1e-5)


@pytest.mark.slow
def test_players_obey_their_masks(project):
    model = open_model(train(coterie.SelfPlay(Nim, **SMALL)), device="cpu")
    inputs = {
        "input": np.zeros((1, 2, 8), np.float32),
        "action_mask": np.eye(2, dtype=np.int8)[None],
    }
    served = model.predict(inputs)
    assert (served["output"].tolist(), served["action"].tolist()) == ([[[0], [1]]], [[[1], [2]]])
    export_model(model, "torch-export", project / "nim.pt2")
    program = torch.export.load(project / "nim.pt2").module()
    assert program(*map(torch.from_numpy, inputs.values()))[1].tolist() == [[[1], [2]]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "space"),
    [
        (coterie.PPO, Box(-5, 5, (5,), np.float64)),  # as in MuJoCo
        (coterie.PPO, Box(-5, 5, (), np.float32)),
        (Plain, Box(0, 9, (5,), np.int64)),
        (coterie.PPO, Box(0, 255, (4, 4, 3), np.uint8)),
    ],
)
def test_observations_are_converted_as_in_training(project, algorithm, space):
    task = algorithm(lambda: World("bounded", space), **SMALL)
    model = coterie.load(train(task), device="cpu", model=task)
    small_worlds.steps.clear()
    task.play(model, 4, seed=0)
    observations, _, expected = map(np.array, zip(*small_worlds.steps, strict=True))
    for given in (torch.tensor(observations), torch.tensor(observations).float(), observations):
        np.testing.assert_allclose(model.action(given), expected, rtol=1e-5)
    if space.shape:
        np.testing.assert_allclose(model(torch.tensor(observations)).detach(), expected, rtol=1e-5)
        with pytest.raises(JobError, match="batch dimension"):
            model.action(observations[0])
    if space.dtype == np.uint8:
        with pytest.raises(JobError, match="whole numbers from 0 to 255"):
            model.action(observations / 255)


@pytest.mark.slow
def test_a_recurrent_policy_refuses_observations_without_their_episode(project):
    model = coterie.load(train(coterie.PPO(World, memory, **SMALL)), device="cpu")
    with pytest.raises(JobError, match=r"of the shape \(-1, 5\)"):
        model.action(torch.eye(5))


@pytest.mark.parametrize(("algorithm", "make"), [(coterie.PPO, Doors), (coterie.SelfPlay, Nim)])
def test_a_declared_mask_is_an_input_without_any_evaluation(project, algorithm, make):
    folder = train(algorithm(make, **SMALL))
    (folder / "best.safetensors").unlink()
    assert open_model(folder).inputs[-1].name == "action_mask"
