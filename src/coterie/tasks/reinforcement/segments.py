"""Segments of episodes that a policy has just played, with the advantage of each action.

Legend: T steps, V environments, N samples, A choices.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from coterie.tasks.environments import Outcome
from coterie.tasks.reinforcement.actor_critic import ActorCritic
from coterie.tasks.reinforcement.masks import as_tensor
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.tasks.samples import device_of


class Experience(NamedTuple):
    """Steps of a policy."""

    observations_N: Tensor  # scaled
    actions_N: Tensor
    log_probabilities_N: Tensor  # of these actions, when they were taken
    advantages_N: Tensor
    returns_N: Tensor  # that the estimates should have been
    masks_NA: Tensor | None = None  # the actions that were allowed

    def map(self, function: Callable[[Tensor], Tensor]) -> Experience:
        """The result of a function for each of its tensors."""
        return Experience._make(None if each is None else function(each) for each in self)

    def with_normal_advantages(self) -> Experience:
        """The same with advantages of mean 0 and deviation 1, whatever the scale of rewards.

        >>> zeros = torch.zeros(2)
        >>> given = Experience(zeros, zeros, zeros, torch.tensor([1.0, 5.0]), zeros)
        >>> given.with_normal_advantages().advantages_N
        tensor([-1.,  1.])
        """
        normal_N = torch.layer_norm(self.advantages_N, self.advantages_N.shape, eps=1e-16)
        return self._replace(advantages_N=normal_N)


class CutEpisode(NamedTuple):
    """An episode that ended by a limit: what would have followed has to be estimated."""

    step: int
    environment: int
    last_observation: NDArray[Any]


class Segment:
    """Some steps of all environments.

    Not every environment steps the same number of times: `is_valid_TV` says which steps count.
    """

    def __init__(self, num_steps: int, num_environments: int) -> None:
        shape = (num_steps, num_environments)
        self.rewards_TV = np.zeros(shape, dtype=np.float32)
        self.has_ended_TV = np.zeros(shape, dtype=bool)
        self.is_valid_TV = np.zeros(shape, dtype=bool)
        self.raw_observations: list[NDArray[Any]] = []  # one (V, ...) a step
        self.observations: list[Tensor] = []  # the same as the networks read them
        self.actions: list[Tensor] = []
        self.masks: list[NDArray[np.bool_] | None] = []
        self.cut_episodes: list[CutEpisode] = []

    def add(self, step: int, outcome: Outcome) -> None:
        """Add what a step of the first environments brought."""
        acting = slice(len(outcome.rewards))
        self.rewards_TV[step, acting] = outcome.rewards
        self.has_ended_TV[step, acting] = outcome.terminated | outcome.truncated
        self.is_valid_TV[step, acting] = True
        if not outcome.truncated.any():  # as lost steps are, too
            return
        self.is_valid_TV[step, list(outcome.lost)] = False
        for index in np.flatnonzero(outcome.truncated & ~outcome.terminated).tolist():
            self.cut_episodes.append(CutEpisode(step, index, outcome.observations[index]))


@dataclass(frozen=True)
class Horizon:
    """How far ahead rewards count."""

    gamma: float  # of a reward for each step that it lies ahead
    gae_lambda: float


@torch.no_grad()
def play(
    model: ActorCritic,
    episodes: OngoingEpisodes,
    num_samples: int,
    inputs_of: Callable[[Tensor, int], Tensor],
) -> Segment:
    """Take this many steps over all environments.

    In the last step, only as many environments act as are needed. `inputs_of` makes what the
    networks read of scaled observations, and is told that number.
    """
    episodes.begin()
    num = episodes.num
    segment = Segment(-(-num_samples // num), num)
    device = device_of(model)
    for step in range(len(segment.rewards_TV)):
        raw_V = episodes.observations_V.copy()
        num_acting = min(num, num_samples - step * num)
        inputs_V = inputs_of(model.scaled(torch.from_numpy(raw_V).to(device)), num_acting)
        masks_VA = episodes.masks(num)
        actions_V = model.draw(inputs_V, as_tensor(masks_VA, device))
        outcome = episodes.step(actions_V[:num_acting].cpu().numpy())
        segment.raw_observations.append(raw_V)
        segment.observations.append(inputs_V)
        segment.actions.append(actions_V)
        segment.masks.append(masks_VA)
        segment.add(step, outcome)
    return segment


def advantages(
    segment: Segment, values_TV: NDArray[np.float32], next_values_V: Any, horizon: Horizon
) -> NDArray[np.float32]:
    """How much better each action was than the policy's mean, as a sum over later steps.

    `next_values_V` are of the observations after the last step. Nothing of an episode counts for
    the one before it. A step that does not count passes on the value of its observation.

    >>> segment = Segment(num_steps=2, num_environments=1)
    >>> segment.rewards_TV[:], segment.is_valid_TV[:] = 1.0, True
    >>> advantages(segment, np.zeros((2, 1)), np.zeros(1), Horizon(0.5, 1.0)).tolist()
    [[1.5], [1.0]]
    """
    advantages_TV = np.zeros_like(segment.rewards_TV)
    running_V = np.zeros_like(next_values_V)
    goes_on_TV = horizon.gamma * ~segment.has_ended_TV
    for step in reversed(range(len(advantages_TV))):
        surprise_V = segment.rewards_TV[step] + goes_on_TV[step] * next_values_V - values_TV[step]
        running_V = surprise_V + horizon.gae_lambda * goes_on_TV[step] * running_V
        running_V = running_V * segment.is_valid_TV[step]
        advantages_TV[step], next_values_V = running_V, values_TV[step]
    return advantages_TV


def discounted_sums(
    segment: Segment, sums_V: NDArray[np.float32], gamma: float
) -> NDArray[np.float32]:
    """The discounted sum of rewards so far, after each step; `sums_V` goes on from the last one.

    >>> segment = Segment(num_steps=2, num_environments=1)
    >>> segment.rewards_TV[:] = 1.0
    >>> discounted_sums(segment, np.zeros(1, dtype=np.float32), 0.5).tolist()
    [[1.0], [1.5]]
    """
    sums_TV = np.empty_like(segment.rewards_TV)
    for step, rewards_V in enumerate(segment.rewards_TV):
        sums_V *= gamma
        sums_V += rewards_V
        sums_TV[step] = sums_V
        sums_V[segment.has_ended_TV[step]] = 0.0
    return sums_TV
