"""What algorithms have in common that learn from a replay of past steps."""

from __future__ import annotations

import abc
from dataclasses import dataclass
from typing import cast

from torch import nn

from coterie.former_names import with_former_attributes
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.tasks.reinforcement.replay import Replay
from coterie.tasks.reinforcement.replay_collector import (
    Exploration,
    Explorer,
    ReplayCollector,
    Updates,
)


@with_former_attributes
@dataclass(frozen=True, eq=False)
class ReplayTask(ReinforcementTask, abc.ABC):
    """Learning from all steps so far, several times from each."""

    buffer_size: int = 50_000  # steps that each agent keeps, in memory and in checkpoints
    learning_starts: int = 1_000  # random steps of each agent before it learns
    updates_per_step: float = 0.5
    replay_batch: int = 64  # steps of each update
    n_step: int = 1  # steps whose rewards count before the estimate does (n-step returns)
    tau: float = 0.01  # by which the target's parameters follow in each update
    priority: float = 0.0  # how much more often surprising steps are drawn; 0 for all alike

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_counts("buffer_size", "learning_starts", "replay_batch", "n_step")
        self._check_positive("updates_per_step", "tau")
        self._check_fractions("priority", "tau")

    @abc.abstractmethod
    def schedule(self) -> Exploration:
        """How many actions are random."""

    def collector(self, model: nn.Module) -> ReplayCollector:
        """A new one, with an empty replay."""
        return ReplayCollector(
            model,
            cast("Explorer", model),
            OngoingEpisodes(self.environment_source, self.num_environments),
            Replay(self.buffer_size, self.priority, self.n_step, self.gamma),
            self.schedule(),
            Updates(self.updates_per_step, self.replay_batch, self.tau),
        )
