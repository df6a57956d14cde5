"""Tabular Q-learning and SARSA as trainable tasks.

Legend: S states, A actions.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, cast

import torch
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.tasks.environments.make import describe
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.reinforcement.episodes import Episodes, play_episodes
from coterie.tasks.reinforcement.table_collector import (
    GridWalk,
    Table,
    TableCollector,
    TableRule,
    Walk,
    as_grids,
    state_columns,
)
from coterie.types import Batch


@dataclass(frozen=True, eq=False)
class QLearning(ReinforcementTask):
    """Tabular Q-learning (Watkins 1989) for `Discrete` observations and actions.

    The table is updated with the step size `rate`, so the job's optimizer has no effect. The
    keyword arguments of `ReinforcementTask`, such as `gamma`, also apply.

    Args:
        environment: A Gymnasium ID, or a function that returns an environment.
        model: Must be None, because the model is the table.
        rate: The step size of the TD update.
        exploration: The probability ε of a random action.
        max_test_steps: The maximum length of an evaluation episode. It stops policies that loop.

    Raises:
        JobError: If an argument is invalid.

    >>> QLearning("FrozenLake-v1").build().values.shape
    torch.Size([16, 4])
    """

    is_on_policy: ClassVar[bool] = False
    rate: float = 0.2
    exploration: float = 0.2
    max_test_steps: int = 200

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_fractions("rate", "exploration")
        self._check(["max_test_steps"], lambda value: value >= 1, "at least 1")
        if self.model is not None:
            raise JobError("Tabular algorithms do not take a `model`. Remove it, or use `dqn`.")

    def build(self) -> Table:
        """Create a table of zeros, or raise JobError if the spaces are not discrete."""
        spaces = self.spaces
        if not spaces.is_discrete or len(spaces.observation_shape) != 1:
            raise JobError(
                "Tabular algorithms need `Discrete` observations and actions, which "
                f"{describe(self.environment)} does not have. Use `ppo`."
            )
        columns = state_columns(spaces)
        return Table(columns.stop - columns.start, spaces.num_actions, columns.start)

    def collector(self, model: nn.Module) -> TableCollector:
        grids = as_grids(self.environment, 1, seed=0)
        walk = GridWalk(grids) if grids else Walk(self.environment_source)
        rule = TableRule(self.rate, self.gamma, self.exploration, self.is_on_policy)
        return TableCollector(cast("Table", model), walk, rule)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the mean squared TD error for reporting. Its gradient is zero."""
        values_SA = cast("Table", model).values
        return torch.as_tensor(batch.data).to(values_SA).square().mean() + 0.0 * values_SA[0, 0]

    def play(self, model: nn.Module, num_episodes: int, seed: int) -> Episodes:
        source, max_steps = self.environment_source, self.max_test_steps
        if grids := as_grids(source, num_episodes, seed):
            choices_S = cast("Table", model).values.argmax(1).cpu().numpy()
            returns, lengths = grids.follow(choices_S, max_steps)
            return Episodes(returns.tolist(), lengths.tolist())
        act = self.policy(model)
        return play_episodes(act, source, num_episodes, seed, max_steps, self.num_environments)


@dataclass(frozen=True, eq=False)
class SARSA(QLearning):
    """Tabular expected SARSA (van Seijen et al. 2009), the on-policy counterpart of `QLearning`.

    Its values account for ε-greedy exploration, so it avoids states in which a random action is
    costly. Unlike plain SARSA, it can also train on the transitions of other learners.

    Args:
        environment: A Gymnasium ID, or a function that returns an environment.
        model: Must be None, because the model is the table.
        rate: The step size of the TD update.
        exploration: The probability ε of a random action.
        max_test_steps: The maximum length of an evaluation episode.

    Raises:
        JobError: If an argument is invalid.
    """

    is_on_policy: ClassVar[bool] = True
