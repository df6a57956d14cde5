"""The base class and the collector of off-policy algorithms that train from a replay buffer.

Legend: V environments, N samples, A discrete actions.
"""

from __future__ import annotations

import abc
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Protocol, cast

import numpy as np
import torch
from torch import Tensor, nn

from coterie.former_names import with_former_attributes
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.reinforcement.masks import as_tensor
from coterie.tasks.reinforcement.networks import suitable_threads
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.tasks.reinforcement.replay import Replay
from coterie.tasks.samples import device_of
from coterie.types import Batch

NUM_EXAMPLES = 16  # steps in the example batch


class Explorer(Protocol):
    """A model with an exploration policy and a target network."""

    def explore(
        self, observations_V: Tensor, randomness: float, masks_VA: Tensor | None = None
    ) -> Tensor:
        """Choose actions, each of which is random with probability `randomness`."""

    def follow(self, rate: float) -> None:
        """Update the target network by Polyak averaging."""


@dataclass(frozen=True)
class Exploration:
    """A linear schedule for the probability of a random action, which starts at 1.

    >>> exploration = Exploration(learning_starts=10, falls_for=20, last=0.1)
    >>> [round(exploration.at(step), 2) for step in (9, 20, 40)]
    [1.0, 0.55, 0.1]
    """

    learning_starts: int
    falls_for: int  # steps over which the probability falls to `last`
    last: float

    def at(self, num_steps: int) -> float:
        """Return the probability of a random action after `num_steps` steps."""
        if num_steps < self.learning_starts:
            return 1.0
        done = min(1.0, (num_steps - self.learning_starts) / max(1, self.falls_for))
        return 1.0 + done * (self.last - 1.0) if self.falls_for else self.last


@dataclass(frozen=True)
class Updates:
    """The frequency, batch size and Polyak coefficient of gradient updates."""

    per_step: float
    num_samples: int
    tau: float


class ReplayCollector:
    """Adds the current policy's steps to a replay buffer, and samples batches from it."""

    def __init__(
        self,
        model: nn.Module,
        explorer: Explorer,
        episodes: OngoingEpisodes,
        replay: Replay,
        exploration: Exploration,
        updates: Updates,
    ) -> None:
        self._model, self._explorer = model, explorer
        self._episodes, self.replay = episodes, replay
        self._exploration, self._updates = exploration, updates
        self._num_steps = 0
        self._num_due = 0.0  # carries fractions of an update over
        self.remarks = episodes.remarks

    def collect(self, num_samples: int) -> Iterator[Batch]:
        """Take `num_samples` steps, and yield a batch whenever an update is due."""
        with suitable_threads(self._model):  # also covers the optimizer's steps
            while num_samples > 0:
                num_acting = min(num_samples, self._episodes.num)
                self._step(num_acting)
                num_samples -= num_acting
                if self._num_steps < self._exploration.learning_starts or not self.replay:
                    continue
                self._num_due += num_acting * self._updates.per_step
                while self._num_due >= 1:
                    self._num_due -= 1
                    yield from self._draw()

    def _step(self, num_acting: int) -> None:
        episodes = self._episodes
        episodes.begin()
        self.replay.end_episodes(np.flatnonzero(episodes.is_first_V).tolist())
        before_V = episodes.observations_V[:num_acting].copy()
        randomness = self._exploration.at(self._num_steps)
        with torch.no_grad():
            given = torch.from_numpy(before_V).to(device_of(self._model))
            masks_VA = as_tensor(episodes.masks(num_acting), given.device)
            actions_V = self._explorer.explore(given, randomness, masks_VA).cpu().numpy()
        outcome = episodes.step(actions_V)
        is_known_V = np.ones(num_acting, dtype=bool)
        is_known_V[list(outcome.lost)] = False
        columns = (before_V, actions_V, outcome.rewards, outcome.observations, outcome.terminated)
        if is_known_V.any():
            next_VA = episodes.next_masks_KA
            next_VA = None if next_VA is None else next_VA[is_known_V]
            self.replay.add(*(column[is_known_V] for column in columns), next_masks_VA=next_VA)
            self.replay.link(np.flatnonzero(is_known_V).tolist())
        self._num_steps += num_acting

    def _draw(self) -> Iterator[Batch]:
        num, device = self._updates.num_samples, device_of(self._model)
        positions, drawn = self.replay.draw(num)
        data = drawn.to(device)
        yield Batch(data, num)
        self.replay.set_errors(positions, data.errors_N)
        self._explorer.follow(self._updates.tau)

    def example(self) -> Batch:
        for _ in range(-(-NUM_EXAMPLES // self._episodes.num)):
            self._step(self._episodes.num)
        return next(self._draw())

    def state(self) -> dict[str, Any]:
        return {
            **self._episodes.state(),
            "replay": self.replay.state(),
            "num_steps": self._num_steps,
            "num_due": self._num_due,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self._episodes.restore(state)
        self.replay.restore(state["replay"])
        self._num_steps, self._num_due = state["num_steps"], state["num_due"]

    def restart(self) -> None:
        self._episodes.restore({})


@with_former_attributes
@dataclass(frozen=True, eq=False)
class ReplayTask(ReinforcementTask, abc.ABC):
    """The base class of `DQN` and `SAC`, which document its arguments."""

    buffer_size: int = 50_000
    learning_starts: int = 1_000
    updates_per_step: float = 0.5
    replay_batch: int = 64
    n_step: int = 1
    tau: float = 0.01
    priority: float = 0.0

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_counts("buffer_size", "learning_starts", "replay_batch", "n_step")
        self._check_positive("updates_per_step", "tau")
        self._check_fractions("priority", "tau")

    @abc.abstractmethod
    def schedule(self) -> Exploration:
        """Return the schedule of random actions."""

    def collector(self, model: nn.Module) -> ReplayCollector:
        return ReplayCollector(
            model,
            cast("Explorer", model),
            OngoingEpisodes(self.environment_source, self.num_environments),
            Replay(self.buffer_size, self.priority, self.n_step, self.gamma),
            self.schedule(),
            Updates(self.updates_per_step, self.replay_batch, self.tau),
        )
