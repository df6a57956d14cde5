"""The base class for custom reinforcement learning algorithms.

Legend: V environments, A discrete actions.
"""

from __future__ import annotations

import abc
import copy
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.machine.dependencies.torch_modules import device_of
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.reinforcement.masks import Act, as_tensor, best_allowed, call_policy, join_masks
from coterie.tasks.reinforcement.networks import suitable_threads
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.types import Batch

NUM_EXAMPLES = 64  # steps per attempt to collect an example batch
MAX_WARMUP_STEPS = 100_000


class Steps(NamedTuple):
    """A batch of environment steps, one row per step, in chronological order.

    Attributes:
        observations: The observation before each step.
        actions: The action that was taken.
        rewards: The reward that followed.
        next_observations: The observation after each step. At the end of an episode, this is its
            final observation.
        terminated: Whether the episode terminated. A truncated episode does not count.
        successors: The row of the episode's next step, or -1 if the batch does not contain it.
    """

    observations: Tensor
    actions: Tensor
    rewards: Tensor
    next_observations: Tensor
    terminated: Tensor
    successors: Tensor

    def returns(self, gamma: float, next_values: Tensor | None = None) -> Tensor:
        """Compute the discounted return from each step onwards.

        Args:
            gamma: The discount factor.
            next_values: Value estimates of `next_observations`, which bootstrap unfinished
                episodes. Without them, the rest of such an episode counts as zero.

        Returns:
            One return for each row.

        >>> ones = torch.ones(2)
        >>> Steps(ones, ones, ones, ones, ones < 0, torch.tensor([1, -1])).returns(0.5, 4 * ones)
        tensor([2.5000, 3.0000])
        """
        rests = (~self.terminated * (0 if next_values is None else next_values.flatten())).tolist()
        sums = self.rewards.tolist()
        successors = self.successors.tolist()
        for row in reversed(range(len(sums))):
            sums[row] += gamma * (rests[row] if successors[row] < 0 else sums[successors[row]])
        return self.rewards.new_tensor(sums)


@dataclass
class Actor:
    """Steps an agent's environments for `Algorithm.collect`. Episodes continue across calls.

    Attributes:
        num_left: The number of steps that `collect` still has to take.
        memory: Tensors and plain values that the algorithm keeps between calls. They are saved in
            checkpoints.
        action_masks: The action mask of each step of the last `play`, or None if the environment
            provides no masks.
    """

    num_left: int
    memory: dict[str, Any]
    _episodes: OngoingEpisodes
    _device: torch.device
    action_masks: Tensor | None = None

    @torch.no_grad()
    def play(self, act: Act, num_steps: int | None = None) -> Steps:
        """Take steps in the environments.

        Args:
            act: A function from a batch of observations to a batch of actions. If it has a
                parameter `action_mask`, it also receives the environment's action masks.
            num_steps: The maximum number of steps. By default, all remaining steps are taken.

        Returns:
            The steps that were taken, without those in which an environment failed.

        Raises:
            JobError: If no steps are left, or `act` returns the wrong number of actions.
        """
        num = self.num_left if num_steps is None else min(num_steps, self.num_left)
        if num < 1:
            raise JobError(
                f"`actor.play` needs at least 1 step, but got {num}. Call it only while "
                "`actor.num_left` is above 0."
            )
        self.num_left -= num
        episodes = self._episodes
        episodes.begin()
        counts = [min(episodes.num, left) for left in range(num, 0, -episodes.num)]
        masks = []
        parts = []
        for count in counts:
            masks.append(episodes.masks(count))
            parts.append(self._step(act, count, masks[-1]))
        *columns, has_ended, is_valid = map(np.concatenate, zip(*parts, strict=True))
        self.action_masks = as_tensor(join_masks(masks, counts), self._device)
        if self.action_masks is not None:
            self.action_masks = self.action_masks[torch.from_numpy(is_valid)]
        rows = np.where(is_valid, is_valid.cumsum() - 1, -1)
        successors = np.pad(rows, (0, episodes.num), constant_values=-1)[episodes.num :]
        columns.append(np.where(has_ended, -1, successors))
        return Steps(*(torch.from_numpy(each[is_valid]).to(self._device) for each in columns))

    def _step(self, act: Act, num: int, masks_VA: Any) -> tuple[Any, ...]:
        before_V = self._episodes.observations_V[:num].copy()
        actions_V = (
            call_policy(act, torch.from_numpy(before_V).to(self._device), masks_VA).cpu().numpy()
        )
        if actions_V.shape[:1] != (num,):
            raise JobError(
                f"The function passed to `actor.play` returned the shape {actions_V.shape} for "
                f"{num} observations. Return one action for each observation."
            )
        after_V, rewards_V, terminated_V, truncated_V, _, lost = self._episodes.step(actions_V)
        is_valid_V = np.ones(num, dtype=bool)
        is_valid_V[list(lost)] = False
        has_ended_V = terminated_V | truncated_V
        return before_V, actions_V, rewards_V, after_V, terminated_V, has_ended_V, is_valid_V


@dataclass(frozen=True, eq=False)
class Algorithm(ReinforcementTask):
    """The base class for custom algorithms.

    Subclasses implement `build`, `collect` and `loss`, and declare their hyperparameters as
    dataclass fields. The constructor takes the arguments of `ReinforcementTask`.
    """

    @abc.abstractmethod
    def collect(self, model: nn.Module, actor: Actor) -> Iterable[Any]:
        """Take all of the actor's steps and yield training batches.

        Args:
            model: The model that is being trained.
            actor: Steps the environments. Call `actor.play` until `actor.num_left` is 0.

        Yields:
            The values that `loss` receives as `batch.data`. The optimizer steps on each one before
                the next is requested.
        """

    def policy(self, model: nn.Module) -> Act:
        """Return the evaluation policy.

        For discrete actions, it chooses the allowed action with the highest output. For continuous
        actions, it uses the outputs themselves.
        """
        device = device_of(model)
        if self.spaces.is_discrete:
            return lambda observations, action_mask=None: best_allowed(
                model(observations.to(device)), action_mask
            )
        return lambda observations: model(observations.to(device))

    def collector(self, model: nn.Module) -> AlgorithmCollector:
        return AlgorithmCollector(self, model)


class AlgorithmCollector:
    """Calls an algorithm's `collect` for each lease, and keeps its state between leases."""

    def __init__(self, algorithm: Algorithm, model: nn.Module) -> None:
        self._algorithm = algorithm
        self._model = model
        self.episodes = OngoingEpisodes(algorithm.environment_source, algorithm.num_environments)
        self._memory: dict[str, Any] = {}
        self.remarks = self.episodes.remarks
        self.training_metrics = self.episodes.metrics

    def collect(self, num_samples: int) -> Iterator[Batch]:
        """Yield the algorithm's batches, and raise JobError if it leaves leased steps untaken."""
        actor = Actor(num_samples, self._memory, self.episodes, device_of(self._model))
        with suitable_threads(self._model):
            batches: object = self._algorithm.collect(self._model, actor)
            if not isinstance(batches, Iterator | list):
                raise JobError(
                    f"`collect` returned an object of type {type(batches).__name__}. Use `yield` "
                    "instead of `return`."
                )
            yield from (Batch(data, num_samples) for data in batches)
        if actor.num_left:
            raise JobError(
                f"`collect` left {actor.num_left} of its {num_samples} steps untaken. Call "
                "`actor.play` until `actor.num_left` is 0."
            )

    def example(self) -> Batch:
        for _ in range(MAX_WARMUP_STEPS // NUM_EXAMPLES):
            for batch in self.collect(NUM_EXAMPLES):
                return batch
        raise JobError(
            f"`collect` yielded no batch in {MAX_WARMUP_STEPS:,} steps. Yield the data that the "
            "loss needs."
        )

    def state(self) -> dict[str, Any]:
        return {**self.episodes.state(), "memory": self._memory}

    def restore(self, state: Mapping[str, Any]) -> None:
        self.episodes.restore(state)
        self._memory = copy.deepcopy(state["memory"])

    def restart(self) -> None:
        self.episodes.restore({})
