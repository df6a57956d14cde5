"""What `coterie init --kind reinforcement` writes can be read, and its environment works."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from coterie.config.job import load_job
from coterie.config.template import write_agent_job
from coterie.tasks.building.references import resolve
from coterie.tasks.environments import make_environments


def test_without_a_task_it_is_cartpole(tmp_path: Path) -> None:
    job, module = write_agent_job(tmp_path / "job.yaml", "", ["seed=3"], "")
    assert (job.task.environment, job.seed, module) == ("CartPole-v1", 3, None)
    assert load_job(tmp_path / "job.yaml").task == job.task


def test_a_missing_environment_is_written(tmp_path: Path) -> None:
    name = f"world_of_{tmp_path.name}"
    job, module = write_agent_job(tmp_path / "job.yaml", f"{name}:Corridor", (), "")
    assert module == tmp_path / f"{name}.py"
    environments = make_environments(resolve(job.task.environment, tmp_path), 1, seed=0)
    environments.reset(np.arange(1))
    outcomes = [environments.step(np.arange(1), np.array([1])) for _ in range(5)]
    assert [outcome.rewards.item() for outcome in outcomes] == [0, 0, 0, 0, 1]
    assert outcomes[-1].terminated.all()
    again, module = write_agent_job(tmp_path / "second.yaml", f"{name}:Corridor", (), "")
    assert (again.until, module) == ({"minutes": 5}, None)
