"""Writes the job of an agent that learns by acting, and an environment to begin with."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from coterie.config.job import Job
from coterie.config.reinforcement_specs import with_learning_defaults
from coterie.config.task_template import (
    is_installed,
    names_in_module,
    parse_task_option,
    write_text,
)
from coterie.config.template import write_values

CARTPOLE = "CartPole-v1"
ENVIRONMENT = "Environment"  # the class, where --task names only a module
TEXT = '''"""Where an agent learns to act. Start it with: coterie train {job}"""

import gymnasium
import numpy as np


class {name}(gymnasium.Env):
    """Your environment goes here: any with Gymnasium's interface.

    Until then: a corridor, to whose right end the agent has to find.
    """

    observation_space = gymnasium.spaces.Box(-1, 1, (1,))
    action_space = gymnasium.spaces.Discrete(2)  # 0: to the left, 1: to the right

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.position, self.num_steps = 0, 0
        return self._observation(), {}

    def step(self, action):
        self.position += 1 if action == 1 else -1
        self.num_steps += 1
        is_found, is_lost = self.position == 5, self.position == -5
        reward = 1.0 if is_found else 0.0
        return self._observation(), reward, is_found or is_lost, self.num_steps == 50, {}

    def _observation(self):
        return np.array([self.position / 5], dtype=np.float32)
'''


def write_agent_job(
    path: Path, task: str, overrides: Sequence[str], schema: str
) -> tuple[Job, Path | None]:
    """Write a commented job file for CartPole, or for the environment that `--task` names.

    Returns the job, and the module if it had to be written as well.
    """
    values: dict[str, Any] = {
        "name": path.stem,
        "task": {"kind": "reinforcement", "environment": CARTPOLE, "algorithm": "ppo"},
        "until": {"return": 475, "minutes": 5},
    }
    values = dict(with_learning_defaults(values))  # shown, so that they can be changed
    if is_name := re.fullmatch(r"[\w/.-]+-v\d+", task):  # of Gymnasium's
        values["task"]["environment"] = task
        values["until"] = values["until"] if task == CARTPOLE else {"minutes": 5}
    if is_name or not task:
        return write_values(path, values, overrides, schema), None
    module, name = parse_task_option(task, ENVIRONMENT)
    is_missing = names_in_module(path.parent, module) is None and not is_installed(module)
    values["task"]["environment"] = f"{module}:{name}"
    values["until"] = {"return": 0.9, "minutes": 5} if is_missing else {"minutes": 5}
    job = write_values(path, values, overrides, schema)
    if not is_missing:
        return job, None
    text = TEXT.replace("{job}", path.name).replace("{name}", name)
    return job, write_text(path.parent, module, text)
