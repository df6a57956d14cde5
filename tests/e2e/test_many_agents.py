"""Games and shared tables on real agents."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie.launch.evaluate import TrainedAgent

pytestmark = [pytest.mark.processes, pytest.mark.slow]

EXAMPLES = Path(__file__).parents[2] / "examples" / "18_many_agents"


def train(desk, *arguments):
    finished = desk.finish(desk.start("train", *arguments, "--json", "--runs", desk.runs))
    assert finished.code == 0, finished.err
    return finished.answer


def test_tables_travel_between_agents(desk):
    cliff = {"kind": "reinforcement", "environment": "CliffWalking-v1", "algorithm": "q-learning"}
    task = {"kind": "separate", "tasks": {"ann": cliff, "bob": cliff}}
    fields = {"strategy": "auto", "batch": 200, "until": {"steps": 400}, "agents": 2}
    answer = train(desk, desk.job(task=task, knowledge={"method": "tables", "every": 3}, **fields))
    assert len({learner["agent"] for learner in answer["pupils"].values()}) == 2
    assert answer["lessons_taken"] > 0
    assert TrainedAgent.of(desk.runs / "small", "bob").test(1, seed=0)["return"] == -13


def test_two_agents_learn_a_game_together_and_resume(desk):
    job = (EXAMPLES / "spread.yaml", "--set", "agents={local: 2, use_all: true}")
    train(desk, *job, "--set", "until={steps: 20}")
    answer = train(desk, *job, "--set", "until={steps: 40}", "--resume")
    assert answer["steps"] >= 40
    assert TrainedAgent.of(desk.runs / "spread").test(500, seed=0)["return"] > -21
