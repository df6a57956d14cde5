"""Runs of separate tasks that act."""

from __future__ import annotations

import functools

import pytest

import coterie
from coterie.errors import JobError
from coterie.knowledge import MemoryUpdateStore
from tests.support.refusals import refusal
from tests.support.small_games import Signs


def train(folder, tasks, until, **options):
    return coterie.train(tasks, until=until, runs=folder, **{"show": lambda _: None, **options})


def test_learners_who_share_find_the_way_in_steps_that_are_too_few_alone(learner):
    sharing = {"method": "transitions", "every": 1, "acceptance": "open"}
    store = MemoryUpdateStore()
    alone, *group = (learner(name, "CliffWalking-v1", "q-learning", sharing) for name in "abcde")
    for _ in range(14):
        alone.student.step()
        for exchange in group:
            exchange.meet(store)
            exchange.student.step()
    assert [exchange.student.score()["return"] for exchange in group] == [-13] * 4
    assert alone.student.score()["return"] <= -200


@pytest.mark.slow
def test_games_share_parameters_and_report_their_crashes(tmp_path):
    game, events = functools.partial(Signs, failure_rate=0.05), []
    tasks = [coterie.IPPO(game, name=name, n_epochs=1, test_episodes=2) for name in "ab"]
    sharing = {"every": 1, "acceptance": "open"}
    result = train(
        tmp_path,
        tasks,
        {"steps": 3, "a/return": 9},
        batch=32,
        knowledge=sharing,
        show=events.append,
    )
    assert result.summary["lessons_taken"] > 0
    assert any("a: A copy of" in e["text"] for e in events if e["kind"] == "warning")


@pytest.mark.parametrize(
    ("knowledge", "message"),
    [
        ({"method": "tables"}, r"sarsa\. Share policies or parameters instead"),
        ({"method": "prototypes"}, "job: Reinforcement learning tasks cannot share prototypes"),
        ({"method": "policies", "codec": "int8"}, refusal("reinforcement/codec")),
        ({"groups": "auto"}, refusal("reinforcement/groups")),
    ],
)
def test_settings_that_do_not_suit_are_refused(learner, knowledge, message):
    with pytest.raises(JobError, match=message):
        learner("ann", "CartPole-v1", "ppo", knowledge)
