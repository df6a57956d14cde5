"""A policy takes over the work of normalising wrappers, or the stack is refused."""

from functools import partial, reduce

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import wrappers
from gymnasium.wrappers import NormalizeObservation, NormalizeReward

import coterie
from coterie.errors import JobError
from coterie.tasks.environments import make_environments
from coterie.tasks.environments.make import Versioned
from tests.support.delivered_worlds import Pair, Track, clean_rl, normalised


class Renamed(NormalizeObservation):
    pass


class Doubled(NormalizeObservation):
    def observation(self, observation):
        return 2 * super().observation(observation)


def frozen(env):
    env = NormalizeObservation(env)
    env.obs_rms.mean += 50
    env.update_running_mean = False
    return env


def transform(function):
    return lambda env: wrappers.TransformObservation(env, function, None)


def vectorised(env):
    return wrappers.vector.NormalizeObservation(gymnasium.vector.SyncVectorEnv([lambda: env]))


def holding(env):
    holder = Track()
    holder.simulators = [env]
    return holder


def stack(*layers):
    return lambda: reduce(lambda env, layer: layer(env), layers, Track())


FRAMES = partial(wrappers.FrameStackObservation, stack_size=2)
CLIP = partial(wrappers.ClipReward, min_reward=-1, max_reward=1)
SCALE = partial(wrappers.TransformReward, func=lambda reward: 100 * reward)


def first_step(make):
    environments, which = make_environments(make, 1, seed=0), np.arange(1)
    environments.reset(which)
    return [each.tolist() for each in environments.step(which, which)[:2]], environments.problems


@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "same"),
    [
        (clean_rl, Track),
        (stack(Renamed, FRAMES, SCALE), stack(FRAMES, SCALE)),
        (stack(SCALE, NormalizeReward, frozen, CLIP), stack(SCALE, transform(lambda x: x - 50))),
        (stack(NormalizeObservation, SCALE, CLIP), stack(SCALE, CLIP)),
    ],
)
def test_only_running_statistics_and_their_clipping_are_removed(given, same):
    step, (warning,) = first_step(given)
    assert (step, ()) == first_step(same)
    assert "in place of Normalize" in warning


def game():
    pair = Pair()
    pair.tracks["player_1"] = normalised()
    return pair


@pytest.mark.parametrize(
    ("task", "message"),
    [
        (coterie.PPO(stack(Renamed, transform(np.tanh))), "Apply NormalizeObservation last"),
        (coterie.PPO(stack(Renamed, transform(np.flip))), "Apply NormalizeObservation last"),
        (coterie.PPO(stack(NormalizeReward, SCALE)), "Apply NormalizeReward last"),
        (coterie.PPO(stack(Doubled)), "this Doubled cannot be saved"),
        (coterie.PPO(stack(vectorised)), "Vector environments"),
        (coterie.PPO(stack(vectorised, holding)), "cannot be saved"),
        (coterie.PPO(normalised, normalise=False), "normalise: true"),
        (coterie.DQN(clean_rl), "statistics of NormalizeReward"),
        (coterie.QLearning(normalised), "statistics of NormalizeObservation"),
        (coterie.IPPO(game), "cannot be saved"),
    ],
)
def test_other_stacks_are_refused_before_training(task, message):
    with pytest.raises(JobError, match=message):
        task.collector(task.build()).example()


def test_an_earlier_run_keeps_its_wrappers_with_a_warning():
    step, (warning,) = first_step(Versioned(clean_rl, 2))
    assert np.max(step[0]) < 10
    assert "start a new run" in warning
    assert "scaled.mean" not in coterie.PPO(clean_rl, space_version=2).build().state_dict()


def adam(parameters):
    return torch.optim.Adam(parameters)


def train(algorithm, runs, epochs, **options):
    task = algorithm(normalised, width=4, num_environments=1, steps_per_epoch=32, test_episodes=1)
    folder = coterie.train(task, adam, 32, {"epochs": epochs}, runs=runs, **options).folder
    weights = coterie.load(folder, "latest").state_dict()
    assert min(each.min() for name, each in weights.items() if "scaled.mean" in name) > 90
    return folder, weights


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [coterie.PPO, partial(coterie.DQN, learning_starts=8)])
def test_a_resumed_run_continues_the_statistics(tmp_path, algorithm):
    folder, _ = train(algorithm, tmp_path, 1)
    _, resumed = train(algorithm, tmp_path, 2, resume=folder)
    torch.testing.assert_close(resumed, train(algorithm, tmp_path, 2)[1])


@pytest.mark.slow
@pytest.mark.processes
def test_several_agents_deliver_the_statistics(tmp_path):
    train(coterie.PPO, tmp_path, 2, agents=2)
