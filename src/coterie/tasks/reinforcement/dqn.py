"""Deep Q-learning (Mnih et al. 2015), for choices.

Legend: B observations, N samples, A choices.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.former_names import with_former_attributes
from coterie.tasks.environments import Spaces
from coterie.tasks.environments.make import describe
from coterie.tasks.hooks import Progress, TrainingHooks
from coterie.tasks.reinforcement.base import GradientClipping
from coterie.tasks.reinforcement.masks import best_allowed
from coterie.tasks.reinforcement.networks import (
    ModelSource,
    Scaled,
    SlowCopy,
    feature_size,
    head,
    make_body,
)
from coterie.tasks.reinforcement.replay import Transitions
from coterie.tasks.reinforcement.replay_task import Exploration, ReplayTask
from coterie.types import Batch


class ActionValues(nn.Module):
    """The return that each choice promises.

    With `is_duelling`, it is the value of the state plus the advantage of the choice (Wang et al.
    2016).
    """

    def __init__(
        self, spaces: Spaces, source: ModelSource | None, is_duelling: bool, width: int
    ) -> None:
        super().__init__()
        self.scaled = Scaled(spaces, is_normalised=False)
        self.body = make_body(source, spaces, width, nn.ReLU)
        size = feature_size(self.body, spaces)
        self.advantages = head(size, spaces.num_actions, gain=1.0)
        self.value = head(size, 1, gain=1.0) if is_duelling else None

    def forward(self, observations_B: Tensor) -> Tensor:
        """One value for each choice."""
        features_B = self.body(self.scaled(observations_B))
        advantages_BA: Tensor = self.advantages(features_B)
        if self.value is None:
            return advantages_BA
        value_B1: Tensor = self.value(features_B)
        return value_B1 + advantages_BA - advantages_BA.mean(1, keepdim=True)


class QNetwork(nn.Module):
    """The values of choices, and a slow copy of them as the target."""

    def __init__(self, values: ActionValues) -> None:
        super().__init__()
        self.values, self.target = values, SlowCopy(values)

    def forward(self, observations_B: Tensor) -> Tensor:
        """The values of all choices."""
        values_BA: Tensor = self.values(observations_B)
        return values_BA

    def greedy(self, observations_B: Tensor, action_mask: Tensor | None = None) -> Tensor:
        """The choices of the highest value."""
        return best_allowed(self.values(observations_B), action_mask)

    def explore(
        self, observations_V: Tensor, randomness: float, masks_VA: Tensor | None = None
    ) -> Tensor:
        """Choose actions ε-greedily."""
        values_VA = self(observations_V)
        num, num_actions = values_VA.shape
        if masks_VA is None:
            random_V = torch.randint(num_actions, (num,), device=values_VA.device)
        else:
            random_V = best_allowed(torch.rand_like(values_VA), masks_VA)
        is_random_V = torch.rand(num, device=values_VA.device) < randomness
        return torch.where(is_random_V, random_V, best_allowed(values_VA, masks_VA))

    def follow(self, rate: float) -> None:
        """Move the target towards the values."""
        self.target.follow(self.values, rate)


@with_former_attributes
@dataclass(frozen=True, eq=False)
class DQN(ReplayTask):
    """Learns the value of each choice from all steps so far.

    Where steps are slow or dear, and actions are choices.

    >>> DQN("CartPole-v1").build()(torch.zeros(1, 4)).shape
    torch.Size([1, 2])
    """

    width: int = 128
    updates_per_step: float = 0.125
    n_step: int = 5
    tau: float = 0.05
    exploration_steps: int = 5_000  # of each agent, in which random actions become rare
    exploration: float = 0.05  # the part of random actions after these
    double: bool = True  # the network itself chooses what its target estimates
    duelling: bool = True  # state and choice have values of their own
    priority: float = 0.6  # how much more often surprising steps are drawn; 0 for all alike
    max_grad_norm: float = 10.0

    def build(self) -> QNetwork:
        """A new network."""
        if not self.spaces.is_discrete:
            raise JobError(
                "expected choices as actions for dqn, found numbers in "
                f"{describe(self.environment)}; use sac or ppo"
            )
        return QNetwork(ActionValues(self.spaces, self.model, self.duelling, self.width))

    def schedule(self) -> Exploration:
        """Random actions at first, then rarely."""
        return Exploration(self.learning_starts, self.exploration_steps, self.exploration)

    def hooks(self, model: nn.Module, _progress: Progress) -> TrainingHooks:
        """Clips the norm of the whole gradient."""
        return GradientClipping(model, self.max_grad_norm)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """How far the values are from the reward and the target's estimate of what follows."""
        network, data = cast("QNetwork", model), Transitions(*batch.data)
        with torch.no_grad():
            next_NA = network.target.network(data.next_observations_N)
            chooser_NA = network(data.next_observations_N) if self.double else next_NA
            chosen_N = best_allowed(chooser_NA, data.next_masks_NA)
            next_N = next_NA.gather(1, chosen_N[:, None])[:, 0]
            wanted_N = data.rewards_N + self.gamma * data.goes_on_N * next_N
        values_N = network(data.observations_N).gather(1, data.actions_N[:, None])[:, 0]
        data.errors_N.copy_((values_N - wanted_N).detach())
        return (data.weights_N * F.smooth_l1_loss(values_N, wanted_N, reduction="none")).mean()
