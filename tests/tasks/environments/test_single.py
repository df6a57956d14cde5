"""Gymnasium's environments and one's own: spaces, ends of episodes, and what goes wrong."""

from __future__ import annotations

import time
from typing import Any

import numpy as np
import pytest
from gymnasium import Env, spaces
from pettingzoo.test.example_envs import generated_agents_parallel_v0

from coterie.errors import CheckpointError, JobError, TrainingError
from coterie.tasks.environments import make_environments

WHICH = np.arange(2)


class Counter(Env):
    """Returns the number of steps; the third one ends an episode, with success."""

    observation_space = spaces.Box(0, 9, (1,))
    action_space = spaces.Discrete(2, start=5)

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        super().reset(seed=seed)
        self.at = 0
        return np.zeros(1), {}

    def step(self, action: int) -> Any:
        assert action in (5, 6)
        self.at += 1
        is_over = self.at == 3
        return np.full(1, self.at), 0.5, is_over, False, {"is_success": True} if is_over else {}


class Faulty(Counter):
    """Raises an error in its second step, or waits for ever."""

    def step(self, action: int) -> Any:
        if self.at == 1:
            self.fail()
        return super().step(action)

    def fail(self) -> None:
        raise ValueError("lost connection")


class Hanging(Faulty):
    def fail(self) -> None:
        time.sleep(60)


class Diverging(Counter):
    def step(self, action: int) -> Any:
        observation, *rest = super().step(action)
        return observation * (np.nan if self.at == 2 else 1), *rest


def test_ones_own_environment() -> None:
    environments = make_environments(Counter, 2, seed=0)
    assert environments.spaces.num_actions == 2
    assert environments.reset(WHICH).tolist() == [[0.0], [0.0]]
    for _ in range(3):
        outcome = environments.step(WHICH, np.array([0, 1]))
    assert outcome.observations.tolist() == [[3.0], [3.0]]  # the last ones, not those of a reset
    assert outcome.terminated.tolist() == [True, True]
    assert outcome.successes == {0: True, 1: True}


@pytest.mark.parametrize(
    ("kind", "problem"),
    [
        (Faulty, "ValueError: lost connection"),
        (Hanging, "did not respond within 0.05 s"),
        (Diverging, "ValueError: its observation or reward is not finite"),
    ],
)
def test_a_failed_step_is_lost_alone_and_reported(
    monkeypatch: pytest.MonkeyPatch, kind: type[Env], problem: str
) -> None:
    monkeypatch.setattr(Hanging, "timeout_s", 0.05, raising=False)
    environments = make_environments(kind, 2, seed=0)
    environments.reset(WHICH)
    environments.step(np.array([0]), np.array([0]))
    outcome = environments.step(WHICH, np.array([0, 0]))
    assert (outcome.lost, outcome.truncated.tolist()) == ((0,), [True, False])
    assert outcome.rewards.tolist() == [0.0, 0.5]
    [text] = environments.problems
    assert text.startswith(f"A copy of {kind.__name__} was restarted because its `step` failed: ")
    assert problem in text
    environments.reset(np.array([0]))
    assert environments.step(np.array([0]), np.array([0])).observations.tolist() == [[1.0]]


def test_an_environment_that_always_fails_ends_the_run() -> None:
    class Broken(Counter):
        def reset(self, **_: Any) -> Any:
            raise ValueError("no such level")

    environments = make_environments(Broken, 1, seed=0)
    with pytest.raises(
        TrainingError, match="`reset` failed 5 times in a row: ValueError: no such level"
    ):
        environments.reset(np.arange(1))


def test_each_environment_is_seeded_once() -> None:
    seeds = []

    class Seeded(Counter):
        def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
            seeds.append(seed)
            return super().reset(seed=seed)

    environments = make_environments(Seeded, 2, seed=0)
    environments.reset(WHICH)
    environments.reset(WHICH)
    assert seeds[2:] == [None, None]
    assert len({*seeds[:2], None}) == 3


def test_composed_observations_become_one_array() -> None:
    class Composed(Counter):
        observation_space = spaces.Dict(
            {"b": spaces.Discrete(3), "a": spaces.Box(0, 1, (2,))},
        )

        def reset(self, **_: Any) -> Any:
            return {"a": np.array([0.25, 0.5]), "b": 1}, {}

    environments = make_environments(Composed, 1, seed=0)
    assert sorted(environments.reset(np.arange(1))[0].tolist()) == [0.0, 0.0, 0.25, 0.5, 1.0]


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("Cartpole-v9", "Cannot create the environment Cartpole-v9: NameNotFound"),
        (dict, "because it lacks reset, step, observation_space, action_space"),
        (generated_agents_parallel_v0.parallel_env, "This is a multi-agent PettingZoo environment"),
    ],
)
def test_other_things_are_refused(source: Any, message: str) -> None:
    with pytest.raises(JobError, match=message):
        make_environments(source, 1, seed=0)


def test_a_simulator_that_does_not_start_again_at_once_gets_another_try() -> None:
    kinds = iter([Faulty, lambda: 1 / 0, Counter])
    environments, first = make_environments(lambda: next(kinds)(), 1, seed=0), np.arange(1)
    environments.reset(first)
    assert [environments.step(first, first).lost for _ in range(2)] == [(), (0,)]
    assert environments.reset(first).tolist() == [[0.0]]
    assert "ZeroDivisionError" in environments.problems[1]


def test_environments_that_are_dropped_are_closed() -> None:
    closed = []

    class Closing(Counter):
        def close(self) -> None:
            closed.append(self)

    make_environments(Closing, 2, seed=0)
    assert len(closed) == 2


def test_stored_episodes_go_on_and_so_do_later_ones() -> None:
    first, second = (make_environments("Pendulum-v1", 2, seed) for seed in (1, 2))
    actions = np.array([[0.3], [-0.7]], dtype=np.float32)
    first.reset(WHICH)
    first.reset(WHICH[:1])
    first.step(WHICH, actions)
    second.restore(first.state())
    assert np.array_equal(first.step(WHICH, actions)[0], second.step(WHICH, actions)[0])
    assert np.array_equal(first.reset(WHICH), second.reset(WHICH))


def test_episodes_that_do_not_repeat_are_noticed() -> None:
    numbers = iter(range(9))

    class Unseeded(Counter):
        def reset(self, **_: Any) -> Any:
            return np.full(1, next(numbers)), {}

    environments = make_environments(Unseeded, 2, seed=0)
    environments.reset(WHICH)
    with pytest.raises(
        CheckpointError, match="The same seed and actions led to different observations"
    ):
        environments.restore(environments.state())


def test_a_reset_without_a_seed_is_accepted() -> None:
    class Plain(Counter):
        def reset(self) -> Any:
            return super().reset()

    environments = make_environments(Plain, 2, seed=0)
    environments.reset(WHICH)
    assert environments.step(WHICH, WHICH).rewards.tolist() == [0.5, 0.5]
