"""Runs that learn from a replay go on with it, and settings that do not fit are refused."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

import coterie
from coterie.errors import JobError
from coterie.tasks.reinforcement.replay_task import Replay


@pytest.mark.slow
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


def filled(num: int, size: int = 4, priority: float = 0.0) -> Replay:
    replay = Replay(size, priority)
    for number in range(num):
        row = np.full((1, 2), number, dtype=np.float32)
        replay.add(row, np.array([0]), row[:, 0], row, np.array([number == 2]))
    return replay


def rewards(replay: Replay) -> set[float]:
    return set(replay.draw(200)[1].rewards_N.tolist())


class TestReplay:
    def test_the_newest_steps_stay(self) -> None:
        assert rewards(filled(3)) == {0.0, 1.0, 2.0}
        assert rewards(filled(7)) == {3.0, 4.0, 5.0, 6.0}

    def test_only_real_ends_are_ends(self) -> None:
        drawn = filled(3).draw(100)[1]
        assert set(drawn.goes_on_N[drawn.rewards_N == 2].tolist()) == {0.0}
        assert set(drawn.goes_on_N[drawn.rewards_N != 2].tolist()) == {1.0}

    def test_wrong_estimates_are_drawn_more_often_and_weigh_less(self) -> None:
        torch.manual_seed(0)
        replay = filled(4, priority=1.0)
        replay.set_errors(np.arange(4), torch.tensor([1.0, 1.0, 1.0, -7.0]))
        positions, drawn = replay.draw(5_000)
        assert (positions == 3).mean() == pytest.approx(0.7, abs=0.02)
        weights = drawn.weights_N[positions == 3][0] / drawn.weights_N[positions == 0][0]
        assert float(weights) == pytest.approx(7**-0.5, rel=1e-2)

    @pytest.mark.parametrize("size", [2, 4, 9])
    def test_a_stored_one_goes_on_also_with_another_size(self, size: int) -> None:
        replay = Replay(size, priority=0.0)
        replay.restore(filled(6).state())
        assert rewards(replay) == set([2.0, 3.0, 4.0, 5.0][-size:])
        row = np.full((1, 2), 9, dtype=np.float32)
        replay.add(row, np.array([0]), row[:, 0], row, np.array([False]))
        assert 9.0 in rewards(replay)
        assert (2.0 in rewards(replay)) == (size == 9)


@pytest.mark.parametrize("size", [6, 9])
def test_lookahead_stays_within_episodes_also_after_a_resume(size: int) -> None:
    replay = Replay(6, priority=0.0, n_step=3, gamma=0.5)
    for step in range(4):  # of two environments; an episode of the second one ends in step 2
        row = np.array([step, 10 + step], dtype=np.float32)
        replay.add(row, row, np.ones(2, np.float32), row + 1, np.array([False, step == 2]))
        replay.link([0, 1])
        if step == 2:
            replay.end_episodes([1])
            state, replay = replay.state(), Replay(size, 0.0, n_step=3, gamma=0.5)
            replay.restore(state)
    found = {row[0]: row[2:] for row in torch.stack(replay.draw(300)[1][:5], dim=1).tolist()}
    # The sum of rewards, the last observation, and the further discount of its estimate.
    assert (found[1], found[2], found[3]) == ([1.75, 4, 0.25], [1.5, 4, 0.5], [1, 4, 1])
    assert (found[11], found[12]) == ([1.5, 13, 0], [1, 13, 0])
