"""Algorithms of one's own: a model, how it collects steps, and a loss.

Legend: V environments, A choices.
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
from coterie.former_names import with_former_arguments
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.reinforcement.masks import Act, as_tensor, best_allowed, call_policy, join_masks
from coterie.tasks.reinforcement.networks import suitable_threads
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.tasks.samples import device_of
from coterie.types import Batch

NUM_EXAMPLES = 64  # steps at a time, to try a model
MAX_WARMUP_STEPS = 100_000


class Steps(NamedTuple):
    """Steps of all environments, one row each, the earlier ones first."""

    observations: Tensor
    actions: Tensor
    rewards: Tensor
    next_observations: Tensor  # of the same episode, also where it ended
    terminated: Tensor  # nothing can follow
    successors: Tensor  # the row of the episode's next step; -1 if it is not among these

    @with_former_arguments
    def returns(self, gamma: float, next_values: Tensor | None = None) -> Tensor:
        """The discounted sum of rewards from each step on.

        `next_values`, estimates for `next_observations`, stand for the rest of unfinished episodes.

        >>> ones = torch.ones(2)
        >>> Steps(ones, ones, ones, ones, ones < 0, torch.tensor([1, -1])).returns(0.5, 4 * ones)
        tensor([2.5000, 3.0000])
        """
        rests = (~self.terminated * (0 if next_values is None else next_values.flatten())).tolist()
        sums, successors = self.rewards.tolist(), self.successors.tolist()
        for row in reversed(range(len(sums))):
            sums[row] += gamma * (rests[row] if successors[row] < 0 else sums[successors[row]])
        return self.rewards.new_tensor(sums)


@dataclass
class Actor:
    """Takes the steps that an agent has leased, in environments that go on from lease to lease."""

    num_left: int  # steps of this lease
    memory: dict[str, Any]  # tensors and plain values of the algorithm; checkpoints have them
    _episodes: OngoingEpisodes
    _device: torch.device
    action_masks: Tensor | None = None  # a row for each step of the last `play`, if there are any

    @torch.no_grad()
    def play(self, act: Act, num_steps: int | None = None) -> Steps:
        """Take some of the steps that are left, or all, with the actions of `act(observations)`.

        If the environment gives action masks and `act` has a parameter `action_mask`, it gets them.
        """
        num = self.num_left if num_steps is None else min(num_steps, self.num_left)
        if num < 1:
            raise JobError(f"expected a step to play, found {num}; play while actor.num_left")
        self.num_left -= num
        episodes = self._episodes
        episodes.begin()
        counts = [min(episodes.num, left) for left in range(num, 0, -episodes.num)]
        masks, parts = [], []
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
                f"expected an action for each of {num} observations, found the shape "
                f"{actions_V.shape}; correct the function that actor.play is given"
            )
        after_V, rewards_V, terminated_V, truncated_V, _, lost = self._episodes.step(actions_V)
        is_valid_V = np.ones(num, dtype=bool)
        is_valid_V[list(lost)] = False
        has_ended_V = terminated_V | truncated_V
        return before_V, actions_V, rewards_V, after_V, terminated_V, has_ended_V, is_valid_V


@dataclass(frozen=True, eq=False)
class Algorithm(ReinforcementTask):
    """The base of one's own algorithms, which have `build`, `collect` and `loss`."""

    @abc.abstractmethod
    def collect(self, model: nn.Module, actor: Actor) -> Iterable[Any]:
        """Play all steps of the actor, and yield what `loss` gets as `batch.data`.

        The optimizer steps on each before the next one is asked for.
        """

    def policy(self, model: nn.Module) -> Act:
        """How the model acts in tests: by its highest output, or with its outputs as numbers."""
        device = device_of(model)
        if self.spaces.is_discrete:
            return lambda observations, action_mask=None: best_allowed(
                model(observations.to(device)), action_mask
            )
        return lambda observations: model(observations.to(device))

    def collector(self, model: nn.Module) -> AlgorithmCollector:
        """A new one, with environments of its own."""
        return AlgorithmCollector(self, model)


class AlgorithmCollector:
    """Calls `collect` of an algorithm for each lease, and keeps what lasts between them."""

    def __init__(self, algorithm: Algorithm, model: nn.Module) -> None:
        self._algorithm, self._model = algorithm, model
        self._episodes = OngoingEpisodes(algorithm.environment_source, algorithm.num_environments)
        self._memory: dict[str, Any] = {}
        self.remarks = self._episodes.remarks

    def collect(self, num_samples: int) -> Iterator[Batch]:
        """What the algorithm yields; JobError if it leaves steps that count as taken."""
        actor = Actor(num_samples, self._memory, self._episodes, device_of(self._model))
        with suitable_threads(self._model):
            batches: object = self._algorithm.collect(self._model, actor)
            if not isinstance(batches, Iterator | list):
                raise JobError(
                    f"expected collect to yield batches, found that it returns a "
                    f"{type(batches).__name__}; write yield in place of return"
                )
            yield from (Batch(data, num_samples) for data in batches)
        if actor.num_left:
            raise JobError(
                f"expected collect to play all {num_samples} steps, found {actor.num_left} left; "
                "play while actor.num_left"
            )

    def example(self) -> Batch:
        """The first batch, to try the loss on."""
        for _ in range(MAX_WARMUP_STEPS // NUM_EXAMPLES):
            for batch in self.collect(NUM_EXAMPLES):
                return batch
        raise JobError(
            f"expected collect to yield a batch, found none in {MAX_WARMUP_STEPS:,} steps; "
            "yield what the loss needs"
        )

    def state(self) -> dict[str, Any]:
        """The episodes under way, and the algorithm's memory."""
        return {**self._episodes.state(), "memory": self._memory}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on from what `state` returned."""
        self._episodes.restore(state)
        self._memory = copy.deepcopy(state["memory"])

    def restart(self) -> None:
        """Keep the memory, but go on with new episodes."""
        self._episodes.restore({})
