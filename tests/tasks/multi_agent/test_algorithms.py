"""Runs of games: they learn, go on where they were stopped, and are evaluated."""

from __future__ import annotations

import functools
import runpy
from pathlib import Path

import pytest
import torch
from torch import nn

import coterie
from coterie.errors import JobError
from coterie.launch.evaluate import TrainedAgent
from coterie.tasks.building.kinds import validate_task
from coterie.tasks.environments.native import Spread
from coterie.tasks.multi_agent import IPPO, SelfPlay
from coterie.tasks.reinforcement import Adam
from tests.support.small_games import Nim, Signs

QUICK = {"minibatches": 2, "width": 16}
EXAMPLES = Path(__file__).parents[3] / "examples"


def train(folder, task, steps, batch=128, **options):
    options = {"runs": folder, "show": lambda event: None, **options}
    return coterie.train(task, functools.partial(Adam, lr=0.01), batch, {"steps": steps}, **options)


@pytest.mark.slow
def test_players_of_different_kinds_learn_and_are_evaluated(tmp_path):
    result = train(tmp_path, coterie.MAPPO(Signs, **QUICK), 6)
    agent = TrainedAgent.of(Path(result.folder))
    scores = agent.test(20, seed=0)
    assert scores["picker/return"] == 1.5  # 0.75 at random
    assert scores["dial/return"] > 1.6  # 1 at random
    assert agent.record(tmp_path / "signs.gif", seed=0) == 3


@pytest.mark.slow
@pytest.mark.parametrize(("policies", "is_best"), [("independent", True), ("kind", False)])
def test_only_independent_policies_answer_one_observation_differently(tmp_path, policies, is_best):
    task = coterie.IPPO(functools.partial(Signs, is_opposed=True), policies=policies, **QUICK)
    assert (train(tmp_path, task, 3).summary["metrics"]["picker/return"] == 1.5) == is_best


@pytest.mark.slow
def test_self_play_finds_the_winning_moves(tmp_path):
    task = coterie.SelfPlay(Nim, **QUICK)
    result, model, game = train(tmp_path, task, 10, batch=256), task.build(), Nim()
    model.load_state_dict(result.weights())
    for stones in (1, 2, 4, 5, 7):
        game.stones = stones
        assert model.act(game, {"player_0": game.observe("player_0")}) == {"player_0": stones % 3}
    scores = result.summary["metrics"]
    assert scores["success"] == pytest.approx(1 - scores["defeats"])
    assert scores["success"] > 0.7


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "game"), [("MAPPO", "Spread-v0"), ("SelfPlay", Nim)])
def test_a_resumed_run_equals_an_uninterrupted_one(tmp_path, kind, game):
    task = getattr(coterie, kind)(game, test_episodes=2, **QUICK)
    whole, part = train(tmp_path, task, 4, batch=43), train(tmp_path, task, 2, batch=43)
    resumed = train(tmp_path, task, 4, batch=43, resume=part.folder)
    torch.testing.assert_close(resumed.weights(), whole.weights(), rtol=0, atol=0)


def test_a_game_that_crashes_is_restarted_and_reported(tmp_path):
    task, events = coterie.IPPO(functools.partial(Signs, failure_rate=0.05), **QUICK), []
    result = train(tmp_path, task, 3, show=events.append)
    assert result.summary["metrics"]["picker/return"] == 1.5
    assert any("has crashed" in e["text"] for e in events if e["kind"] == "warning")


@pytest.mark.parametrize(
    ("kind", "environment", "settings", "message"),
    [
        ("PPO", "Spread-v0", {}, "Use the algorithm `ippo` or `mappo`"),
        ("IPPO", "CartPole-v1", {}, "a single-agent environment"),
        ("IPPO", "Pendulum-v1", {}, "a single-agent environment"),
        ("IPPO", Signs, {"policies": "shared"}, "dial and picker_0 cannot share a policy"),
        ("IPPO", Signs, {"policies": "own"}, "kind, shared, independent"),
        (
            "IPPO",
            Signs,
            {"policies": ["wolf*"]},
            r"The pattern 'wolf\*' in `policies` matches no player",
        ),
        ("SelfPlay", "Spread-v0", {}, "Self-play needs two players or two kinds of players"),
    ],
)
def test_what_does_not_fit_is_refused_before_a_run(kind, environment, settings, message):
    with pytest.raises(JobError, match=message):
        validate_task(getattr(coterie, kind)(environment, **settings))


@pytest.mark.slow
def test_the_signals_of_the_example_beat_fixed_times(tmp_path):
    main = runpy.run_path(str(EXAMPLES / "21_applications" / "traffic_signals.py"))["main"]
    minutes = main(is_small=True, runs=tmp_path, show=lambda event: None)
    assert minutes["learned"] < minutes["fixed time"]


def experiences(task, num_steps, value=0.0):
    model = task.build()
    for team in model.teams:
        *_, weight, bias = team.value.parameters()
        nn.init.zeros_(weight), nn.init.constant_(bias, value)
    return task.collector(model).experiences(num_steps)


@pytest.mark.parametrize("num_steps", [1, 8, 21])
def test_steps_are_counted_exactly(num_steps):
    assert len(experiences(IPPO("Spread-v0"), num_steps)[0].actions_N) == 3 * num_steps


def test_the_moves_of_earlier_versions_are_not_learned_from():
    task = SelfPlay(functools.partial(Spread, num_players=2), against_past=0.5)
    assert len(experiences(task, 80)[0].actions_N) == 2 * 40 + 40


def test_an_estimate_follows_a_time_limit_but_not_an_end():
    task = IPPO(Signs, policies="independent", normalise=False, gamma=0.5, gae_lambda=0.0)
    cut, ended, _ = experiences(task, 32, value=100.0)
    assert (len(cut.returns_N), len(ended.returns_N)) == (32, 16)
    assert set(cut.returns_N.tolist()) <= {50, 51}
    assert set(ended.returns_N.tolist()) <= {0, 1}


def test_the_loser_earns_what_the_winners_move_brought():
    settings = {"normalise": False, "gamma": 0.0, "num_environments": 1}
    one, other = (
        e.returns_N for e in experiences(IPPO(Nim, policies="independent", **settings), 50)
    )
    assert one.count_nonzero() >= 7
    assert one[one != 0].tolist() == (-other[other != 0]).tolist()
