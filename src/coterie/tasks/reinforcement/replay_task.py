"""The replay buffer, collector and base class of off-policy algorithms.

Legend: V environments, N samples, A discrete actions.
"""

from __future__ import annotations

import abc
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from coterie.machine.dependencies.torch_modules import device_of
from coterie.migrations.checkpoints import migrate_replay_buffer
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.reinforcement.masks import as_tensor
from coterie.tasks.reinforcement.networks import Scaled, suitable_threads
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.types import Batch

CORRECTION = 0.5  # β, the exponent of the importance-sampling weights
MIN_ERROR = 1e-3  # keeps every priority above zero
NUM_EXAMPLES = 16  # steps in the example batch


class Transitions(NamedTuple):
    """A batch of transitions from a replay buffer."""

    observations_N: Tensor
    actions_N: Tensor
    rewards_N: Tensor
    next_observations_N: Tensor  # the final observation where an episode ended
    goes_on_N: Tensor  # 0 after termination, otherwise gamma ** (steps spanned - 1)
    weights_N: Tensor  # importance-sampling weights
    errors_N: Tensor  # the loss writes the TD errors into this tensor
    next_masks_NA: Tensor | None = None  # action masks of the next observations

    def to(self, device: torch.device) -> Transitions:
        return Transitions._make(None if each is None else each.to(device) for each in self)


def as_transitions(columns: Sequence[Tensor], weights_N: Tensor) -> Transitions:
    """Build a batch of transitions from the columns of a replay buffer."""
    observations, actions, rewards, next_observations, goes_on, *masks = columns
    errors_N = torch.zeros(len(weights_N))
    return Transitions(
        observations, actions, rewards, next_observations, goes_on, weights_N, errors_N, *masks
    )


class Replay:
    """A ring buffer of the newest `size` transitions.

    A transition is sampled with a probability proportional to its TD error to the power of
    `priority` (Schaul et al. 2016), so 0 samples uniformly. Each sample spans up to `n_step`
    consecutive steps of its episode.

    >>> replay = Replay(size=2, priority=0.0)
    >>> for reward in range(3):
    ...     column = np.full((1, 1), reward, dtype=np.float32)
    ...     replay.add(column, column[0], column[0], column, np.array([False]))
    >>> len(replay), sorted(set(replay.draw(50)[1].rewards_N.tolist()))
    (2, [1.0, 2.0])
    """

    def __init__(self, size: int, priority: float, n_step: int = 1, gamma: float = 1.0) -> None:
        self._n_step = n_step
        self._gamma = gamma
        self._size = size
        self._priority = priority
        self._columns: list[NDArray[Any]] = []  # allocated when the first step is added
        self._num_added = 0
        self._priorities = np.zeros(size, dtype=np.float64)
        self._highest = 1.0  # the priority of new steps
        self._gaps = np.zeros(size, dtype=np.int64)  # offset of the episode's next step, or 0
        self._newest: dict[int, int] = {}  # index of each environment's latest step

    def __len__(self) -> int:
        return min(self._num_added, self._size)

    @property
    def num_added(self) -> int:
        return self._num_added

    def add(self, *columns_V: NDArray[Any], next_masks_VA: NDArray[Any] | None = None) -> None:
        """Add steps as observations, actions, rewards, next observations and terminations."""
        *values, is_over_V = columns_V
        given = [*values, 1.0 - is_over_V.astype(np.float32)]
        if not self._columns:
            self._columns = [np.zeros((self._size, *v.shape[1:]), v.dtype) for v in given]
        has_masks = len(self._columns) > len(given)
        if next_masks_VA is not None and not has_masks:
            self._columns.append(np.ones((self._size, next_masks_VA.shape[1]), dtype=bool))
        if next_masks_VA is not None or has_masks:
            given.append(np.array(True) if next_masks_VA is None else next_masks_VA)
        positions = (self._num_added + np.arange(len(is_over_V))) % self._size
        for column, values_V in zip(self._columns, given, strict=True):
            column[positions] = values_V
        self._priorities[positions] = self._highest
        self._gaps[positions] = 0
        self._num_added += len(positions)

    def link(self, environments: Sequence[int]) -> None:
        """Append the most recently added steps to the episodes of these environments."""
        for number, environment in enumerate(environments, self._num_added - len(environments)):
            previous = self._newest.get(environment)
            if previous is not None and previous >= self._num_added - self._size:
                self._gaps[previous % self._size] = number - previous
            self._newest[environment] = number

    def end_episodes(self, environments: Iterable[int]) -> None:
        """Mark the episodes of these environments as finished."""
        for environment in environments:
            self._newest.pop(environment, None)

    def newest(self, num: int) -> list[NDArray[Any]]:
        """Return the columns of the newest `num` steps.

        The fifth column is 0 where the episode terminated and 1 elsewhere. A sixth column holds the
        next action masks if the environment provides them.
        """
        positions = np.arange(self._num_added - min(num, len(self)), self._num_added) % self._size
        return [column[positions] for column in self._columns]

    def part_since(self, num_added: int) -> list[Tensor]:
        """Return the steps after the first `num_added`, in the form that `add_part` takes."""
        num = min(self.num_added - num_added, len(self))
        gaps = self._gaps[np.arange(self.num_added - num, self.num_added) % self._size]
        return [torch.from_numpy(each) for each in (gaps, *self.newest(num))]

    def add_part(self, part: Sequence[Tensor]) -> None:
        """Add steps from another buffer, with the links within their episodes."""
        gaps, *columns = (each.numpy() for each in part)
        self.add(*columns[:4], columns[4] == 0, next_masks_VA=columns[5] if columns[5:] else None)
        self._gaps[np.arange(self.num_added - len(gaps), self.num_added) % self._size] = gaps

    def draw(self, num: int) -> tuple[NDArray[np.intp], Transitions]:
        """Sample `num` transitions, and return their positions and the batch."""
        num_known = len(self)
        if self._priority:
            sums = np.cumsum(self._priorities[:num_known])
            draws = torch.rand(num, dtype=torch.float64).numpy()
            positions = np.searchsorted(sums, draws * sums[-1], side="right")
            positions = np.minimum(positions, num_known - 1)
            weights = (self._priorities[positions] / sums[-1] * num_known) ** -CORRECTION
            weights_N = (weights / weights.max()).astype(np.float32)
        else:
            positions = torch.randint(num_known, (num,)).numpy()
            weights_N = np.ones(num, dtype=np.float32)
        chosen = [torch.from_numpy(column) for column in self._look_ahead(positions)]
        return positions, as_transitions(chosen, torch.from_numpy(weights_N))

    def _look_ahead(self, first_N: NDArray[np.intp]) -> tuple[NDArray[Any], ...]:
        """Combine each step with its successors into one n-step transition."""
        observations, actions, rewards, next_observations, goes_on, *masks = self._columns
        last_N = first_N
        sums_N = rewards[first_N]
        factors_N = np.ones(len(first_N), np.float32)
        for _ in range(self._n_step - 1):
            gaps_N = self._gaps[last_N]
            last_N = (last_N + gaps_N) % self._size
            has_next_N = gaps_N > 0
            factors_N[has_next_N] *= self._gamma
            sums_N += has_next_N * factors_N * rewards[last_N]
        ends = next_observations[last_N], factors_N * goes_on[last_N]
        return (
            observations[first_N],
            actions[first_N],
            sums_N,
            *ends,
            *(each[last_N] for each in masks),
        )

    def set_errors(self, positions: NDArray[np.intp], errors_N: Tensor) -> None:
        """Update the priorities of these transitions from their TD errors."""
        if self._priority:
            found = (errors_N.cpu().double().abs().numpy() + MIN_ERROR) ** self._priority
            self._priorities[positions] = found
            self._highest = max(self._highest, float(found.max()))

    def state(self) -> dict[str, Any]:
        """Return the contents of the buffer for a checkpoint."""
        num = len(self)
        return {
            "columns": [torch.from_numpy(column[:num].copy()) for column in self._columns],
            "priorities": torch.from_numpy(self._priorities[:num].copy()),
            "num_added": self._num_added,
            "highest": self._highest,
            "gaps": torch.from_numpy(self._gaps[:num].copy()),
            "ages": [(key, self._num_added - number) for key, number in self._newest.items()],
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load a saved state. If it does not fit into this buffer, keep the newest steps."""
        state = migrate_replay_buffer(state)
        columns = [column.numpy() for column in state["columns"]]
        priorities = state["priorities"].numpy()
        order = np.arange(len(priorities))
        self._columns, self._num_added = [], state["num_added"]
        if len(order) != self._size:  # reorder, oldest step first
            order = np.roll(order, -self._num_added)[-self._size :]
            self._num_added = len(order)
        for column in columns:
            self._columns.append(np.zeros((self._size, *column.shape[1:]), column.dtype))
            self._columns[-1][: len(order)] = column[order]
        self._priorities[: len(order)] = priorities[order]
        self._highest = state["highest"]
        self._gaps[: len(order)] = np.asarray(state["gaps"])[order]
        ages = state["ages"]
        self._newest = {key: self._num_added - age for key, age in ages if age <= len(order)}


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


class ReplayCollector:
    """Adds the current policy's steps to a replay buffer, and samples batches from it."""

    def __init__(self, model: nn.Module, task: ReplayTask) -> None:
        self._model = model
        self._explorer = cast("Explorer", model)
        self._scalers = [each for each in model.modules() if isinstance(each, Scaled)]
        self._task = task
        self._exploration = task.schedule()
        self.episodes = OngoingEpisodes(task.environment_source, task.num_environments)
        self.replay = Replay(task.buffer_size, task.priority, task.n_step, task.gamma)
        self._num_steps = 0
        self._num_due = 0.0  # carries fractions of an update over
        self._num_shared = 0  # of the steps in the buffer, including overwritten ones
        self.remarks = self.episodes.remarks
        self.training_metrics = self.episodes.metrics

    def collect(self, num_samples: int) -> Iterator[Batch]:
        """Take `num_samples` steps, and yield a batch whenever an update is due."""
        with suitable_threads(self._model):  # also covers the optimizer's steps
            while num_samples > 0:
                num_acting = min(num_samples, self.episodes.num)
                self._step(num_acting)
                num_samples -= num_acting
                if self._num_steps < self._exploration.learning_starts or not self.replay:
                    continue
                self._num_due += num_acting * self._task.updates_per_step
                yield from self.due_batches()

    @property
    def has_due_updates(self) -> bool:
        return self._num_due >= 1

    def due_batches(self) -> Iterator[Batch]:
        """Yield a batch for each update that the steps so far have earned."""
        while self.has_due_updates:
            self._num_due -= 1
            yield from self._draw()

    def share(self, num_agents: int) -> None:
        self.episodes.share(num_agents)

    def act(self, max_steps: int) -> int:
        num_acting = min(max_steps, self.episodes.num_active)
        self._step(num_acting)
        return num_acting

    def end_part(self) -> None:
        """Do nothing, because each step is complete once it is in the buffer."""

    def take_parts(self) -> list[Any]:
        first, self._num_shared = self._num_shared, self.replay.num_added
        return [self.replay.part_since(first)] if first < self._num_shared else []

    def end_shared_rollout(self, num_steps: int, num_own: int, parts: list[Any] | None) -> None:
        """Count the steps of all agents. Only the agent that trains gets the others' `parts`."""
        self._num_steps += num_steps - num_own
        if parts is None:
            self._explorer.follow(1.0)  # It may have to take over the training.
            return
        for part in parts:
            self.replay.add_part(part)
        self._num_shared = self.replay.num_added
        num_learning = min(num_steps, self._num_steps - self._exploration.learning_starts)
        if num_learning > 0 and self.replay:
            self._num_due += num_learning * self._task.updates_per_step

    def _step(self, num_acting: int) -> None:
        episodes = self.episodes
        episodes.begin()
        self.replay.end_episodes(np.flatnonzero(episodes.is_first_V).tolist())
        before_V = episodes.observations_V[:num_acting].copy()
        randomness = self._exploration.at(self._num_steps)
        with torch.no_grad():
            given = torch.from_numpy(before_V).to(device_of(self._model))
            for scaled in self._scalers:  # The buffer holds raw observations.
                scaled.update(given)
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
        num = self._task.replay_batch
        device = device_of(self._model)
        positions, drawn = self.replay.draw(num)
        data = drawn.to(device)
        yield Batch(data, num)
        self.replay.set_errors(positions, data.errors_N)
        self._explorer.follow(self._task.tau)

    def example(self) -> Batch:
        for _ in range(-(-NUM_EXAMPLES // self.episodes.num)):
            self._step(self.episodes.num)
        return next(self._draw())

    def state(self) -> dict[str, Any]:
        return {
            **self.episodes.state(),
            "replay": self.replay.state(),
            "num_steps": self._num_steps,
            "num_due": self._num_due,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self.episodes.restore(state)
        self.replay.restore(state["replay"])
        self._num_shared = self.replay.num_added
        self._num_steps, self._num_due = state["num_steps"], state["num_due"]

    def restart(self) -> None:
        self.episodes.restore({})
        self._num_due %= 1  # The other learner makes these updates itself.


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

    def _replaces(self, wrapper: str) -> bool:
        return wrapper == "NormalizeObservation"

    @abc.abstractmethod
    def schedule(self) -> Exploration:
        """Return the schedule of random actions."""

    def collector(self, model: nn.Module) -> ReplayCollector:
        return ReplayCollector(model, self)
