"""A reinforcement learning learner, which tests knowledge updates on episode returns.

Shape suffixes: E test episodes.
"""

from __future__ import annotations

import zlib
from dataclasses import replace
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from coterie.errors import KnowledgeUpdateError
from coterie.separate.agents.task_adapter import TaskAdapter
from coterie.separate.agents.task_learner import StudentSettings, TaskStudent
from coterie.tasks.base import IndexedTask
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.reinforcement.episodes import Episodes
from coterie.training.learner import LearnerSetup

MIN_TEST_EPISODES = 2  # one has no standard error
FIRST_EPISODE_STEPS = 200  # a guess, until a test has been played


class _StepsAdapter:
    """Adapts a task that has environment steps instead of samples. The whole model is the trunk."""

    def __init__(self, task: IndexedTask) -> None:
        self.task = task
        self.train_indices = range(task.num_train)

    def head_name(self, model: nn.Module) -> str:
        return ""

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise KnowledgeUpdateError(
            f"The reinforcement learning task {self.task.name} has no samples. Share transitions, "
            "tables, policies or parameters instead."
        )

    hook_features = split_batch = examples = logits = loss = _refuse
    held_out_utility = class_names = _refuse


class ActingStudent(TaskStudent):
    """Trains in its own environments. With any algorithm, it can share its parameters."""

    def __init__(self, setup: LearnerSetup, settings: StudentSettings) -> None:
        own_limits = {k.removeprefix(f"{settings.task}/"): v for k, v in setup.until.items()}
        until = {name: limit for name, limit in own_limits.items() if "/" not in name}
        super().__init__(replace(setup, until=until), settings)
        assert isinstance(setup.task, ReinforcementTask)
        self._task = setup.task
        self.checking_rollouts = self._learner.checking_rollouts
        self.num_test_steps = 0  # of the environment, for knowledge updates
        self._returns: dict[int, Tensor] = {}  # since its last step, by a checksum of the policy
        self._num_episodes = 0  # of each of these tests
        self._episode_steps = FIRST_EPISODE_STEPS  # the mean of its last test

    def _make_adapter(self, task: IndexedTask, seed: int) -> TaskAdapter:
        return _StepsAdapter(task)

    @property
    def basis(self) -> str:
        """A description of the observation and action spaces, which teachers must share."""
        spaces = self._task.spaces
        actions = "choices" if spaces.is_discrete else "numbers as an action"
        num = spaces.num_actions or spaces.action_size
        return f"observations {spaces.observation_shape} and {num} {actions}"

    def step(self) -> float:
        self._returns = {}
        return super().step()

    def held_out(self) -> Tensor:
        """Return the returns of test episodes, of shape (E,). Their seed changes with each step."""
        if not self.settings.plays_tests:
            return torch.zeros(0)
        if not self._returns:
            num_affordable = self.settings.test_steps // self._episode_steps
            self._num_episodes = min(
                self._task.test_episodes, max(MIN_TEST_EPISODES, num_affordable)
            )
        if (key := zlib.crc32(self._policy_values().numpy().tobytes())) not in self._returns:
            seed = zlib.crc32(repr((self.settings.seed, self.name, self.num_steps)).encode())
            episodes = self._play(self._num_episodes, seed)
            self._episode_steps = max(1, sum(episodes.lengths) // self._num_episodes)
            self.num_test_steps += sum(episodes.lengths)
            self._returns[key] = torch.tensor(episodes.returns)
        return self._returns[key]

    def _policy_values(self) -> Tensor:
        """Return the values that determine the policy and that an update can change."""
        return self.vector()

    def _play(self, num_episodes: int, seed: int) -> Episodes:
        return self._task.play(self.model, num_episodes, seed)

    def score(self) -> dict[str, float]:
        """Return the task's metrics, and the environment steps that acceptance tests have used."""
        cost = {"test_steps": float(self.num_test_steps)} if self.settings.plays_tests else {}
        return {**super().score(), **cost}

    def snapshot(self) -> object:
        """Return the parameters, which is all that an update changes before the next step."""
        return self.vector()

    def restore(self, kept: Any) -> None:
        self.place(kept)

    def _state(self) -> dict[str, Any]:
        tests = {"num_test_steps": self.num_test_steps, "episode_steps": self._episode_steps}
        return {**super()._state(), **tests}

    def _load_state(self, state: dict[str, Any]) -> None:
        super()._load_state(state)
        self.num_test_steps = state["num_test_steps"]
        self._episode_steps = state["episode_steps"]
