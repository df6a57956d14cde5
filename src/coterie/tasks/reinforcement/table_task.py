"""Q-learning and SARSA as tasks of a run: a table of values in place of a network.

Legend: S states, A choices.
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
    """Learns the return of each choice in each state, if the best ones follow (Watkins 1989).

    For `Discrete` observations and actions. The table moves by `rate`, not by the optimizer.

    >>> QLearning("FrozenLake-v1").build().values.shape
    torch.Size([16, 4])
    """

    is_on_policy: ClassVar[bool] = False
    rate: float = 0.2  # the part of each error that is corrected
    exploration: float = 0.2  # the part of random choices
    max_test_steps: int = 200  # of a test episode: an unfinished table may go in circles

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in ("rate", "exploration"):
            if not 0 <= getattr(self, name) <= 1:
                raise JobError(f"expected {name} from 0 to 1, found {getattr(self, name)}")
        if self.max_test_steps < 1:
            raise JobError(f"expected max_test_steps of 1 or more, found {self.max_test_steps}")
        if self.model is not None:
            raise JobError("expected no model for a table, found one; remove it, or use dqn")

    def build(self) -> Table:
        """A table of zeros."""
        spaces = self.spaces
        if not spaces.is_discrete or len(spaces.observation_shape) != 1:
            raise JobError(
                "expected Discrete observations and actions for a table, found others in "
                f"{describe(self.environment)}; use ppo"
            )
        columns = state_columns(spaces)
        return Table(columns.stop - columns.start, spaces.num_actions, columns.start)

    def collector(self, model: nn.Module) -> TableCollector:
        """A new one, with one environment of its own."""
        grids = as_grids(self.environment, 1, seed=0)
        walk = GridWalk(grids) if grids else Walk(self.environment_source)
        rule = TableRule(self.rate, self.gamma, self.exploration, self.is_on_policy)
        return TableCollector(cast("Table", model), walk, rule)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """The mean square of the errors that the collector has corrected; its gradient is 0."""
        values_SA = cast("Table", model).values
        return torch.as_tensor(batch.data).to(values_SA).square().mean() + 0.0 * values_SA[0, 0]

    def play(self, model: nn.Module, num_episodes: int, seed: int) -> Episodes:
        """Whole episodes of the best choices."""
        source, max_steps = self.environment_source, self.max_test_steps
        if grids := as_grids(source, num_episodes, seed):
            choices_S = cast("Table", model).values.argmax(1).cpu().numpy()
            returns, lengths = grids.follow(choices_S, max_steps)
            return Episodes(returns.tolist(), lengths.tolist())
        act = self.policy(model)
        return play_episodes(act, source, num_episodes, seed, max_steps, self.num_environments)


@dataclass(frozen=True, eq=False)
class SARSA(QLearning):
    """The same if exploration goes on, so it keeps away from dear mistakes.

    This is expected SARSA (van Seijen et al. 2009), which can learn from the steps of others too.
    """

    is_on_policy: ClassVar[bool] = True
