"""What a job file says of a task of reinforcement learning."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.config.job import parse_job
from coterie.config.template import write_agent_job
from coterie.errors import JobError
from coterie.rounds.agents.welcome import describe_work

JOB = {"name": "a", "task": {"kind": "reinforcement", "environment": "CartPole-v1"}}


def parse(task: dict[str, Any], **job: Any) -> Any:
    return parse_job({**JOB, "until": {"return": 475}, "task": {**JOB["task"], **task}, **job}, "a")


def test_an_algorithm_brings_its_batch_and_optimizer() -> None:
    job = parse({"algorithm": {"call": "ppo", "with": {"n_epochs": 4}}})
    assert (job.batch, job.optimizer.kwargs["eps"], job.task.algorithm.kwargs) == (
        *(2048, 1e-5, {"n_epochs": 4}),
    )
    assert parse({"algorithm": "sac"}, batch=8).batch == 8
    assert parse({"algorithm": "coterie.tasks.reinforcement.dqn:DQN"}).batch == 256
    assert describe_work(job) == "a: trains a policy in CartPole-v1, until return 475"


def test_a_job_is_written_and_read_again() -> None:
    job = parse({"environment": "maze:Maze", "algorithm": "dqn"})
    assert parse_job(job.model_dump(by_alias=True, mode="json"), "again") == job


@pytest.mark.parametrize(
    ("task", "until", "message"),
    [
        (
            {"algorithm": "a2c"},
            {"return": 1},
            "dqn, sac, q-learning, sarsa, ippo, mappo, self-play, or module:class",
        ),
        ({"environment": 3}, {"return": 1}, "Write 'module:function' or"),
        ({}, {"accuracy": 1}, "accuracy"),
        ({"train": "m:t"}, {"return": 1}, "train"),
    ],
)
def test_faults_are_named(task: dict[str, Any], until: dict[str, float], message: str) -> None:
    with pytest.raises(JobError, match=message):
        parse(task, until=until)


def test_init_takes_a_name_of_gymnasiums(tmp_path) -> None:
    job, module = write_agent_job(tmp_path / "lander.yaml", "LunarLander-v3", [], "")
    assert (job.task.environment, job.until, module) == ("LunarLander-v3", {"minutes": 5}, None)
