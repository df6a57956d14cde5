"""Deep Q-learning (Mnih et al. 2015).

Legend: B observations, V environments, N samples, A discrete actions.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.errors import JobError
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
from coterie.tasks.reinforcement.replay_task import Exploration, ReplayTask, Transitions
from coterie.types import Batch


class ActionValues(nn.Module):
    """Estimates the Q-value of each action, optionally with a duelling head (Wang et al. 2016)."""

    def __init__(
        self, spaces: Spaces, source: ModelSource | None, is_duelling: bool, width: int
    ) -> None:
        super().__init__()
        self.scaled = Scaled(spaces, is_normalised=bool(spaces.normalisers))
        self.body = make_body(source, spaces, width, nn.ReLU)
        size = feature_size(self.body, spaces)
        self.advantages = head(size, spaces.num_actions, gain=1.0)
        self.value = head(size, 1, gain=1.0) if is_duelling else None

    def forward(self, observations_B: Tensor) -> Tensor:
        features_B = self.body(self.scaled(observations_B))
        advantages_BA: Tensor = self.advantages(features_B)
        if self.value is None:
            return advantages_BA
        value_B1: Tensor = self.value(features_B)
        return value_B1 + advantages_BA - advantages_BA.mean(1, keepdim=True)


class QNetwork(nn.Module):
    """An online Q-network and its target network."""

    def __init__(self, values: ActionValues) -> None:
        super().__init__()
        self.values = values
        self.target = SlowCopy(values)

    def forward(self, observations_B: Tensor) -> Tensor:
        values_BA: Tensor = self.values(observations_B)
        return values_BA

    def greedy(self, observations_B: Tensor, action_mask: Tensor | None = None) -> Tensor:
        """Return the allowed actions with the highest Q-values."""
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
        """Update the target network by Polyak averaging."""
        self.target.follow(self.values, rate)


@dataclass(frozen=True, eq=False)
class DQN(ReplayTask):
    """Deep Q-Network with double Q-learning, a duelling head, prioritised replay and n-step
    returns.

    DQN needs discrete actions. It reuses past steps, so it suits environments whose steps are slow
    or expensive. The keyword arguments of `ReinforcementTask`, such as `gamma`, also apply.

    Args:
        environment: A Gymnasium ID, or a function that returns an environment.
        model: A feature extractor, or a function that returns one.
        width: The width of the hidden layers.
        buffer_size: The number of transitions in each agent's replay buffer. The buffer is saved in
            checkpoints.
        learning_starts: The number of random steps before training starts.
        updates_per_step: The number of gradient updates per environment step.
        replay_batch: The number of transitions in each update.
        n_step: The number of steps in an n-step return.
        tau: The Polyak coefficient. The target network is updated after every gradient update.
        priority: The exponent α of prioritised replay. 0 samples uniformly.
        exploration_steps: The number of steps after `learning_starts` over which ε
            falls from 1 to `exploration`.
        exploration: The final probability ε of a random action.
        double: Whether to use double Q-learning.
        duelling: Whether to use a duelling head.
        max_grad_norm: The norm to which gradients are clipped.

    Raises:
        JobError: If an argument is invalid.

    >>> DQN("CartPole-v1").build()(torch.zeros(1, 4)).shape
    torch.Size([1, 2])
    """

    width: int = 128
    updates_per_step: float = 0.125
    n_step: int = 5
    tau: float = 0.05
    exploration_steps: int = 5_000
    exploration: float = 0.05
    double: bool = True
    duelling: bool = True
    priority: float = 0.6
    max_grad_norm: float = 10.0

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_fractions("exploration")
        self._check_positive("max_grad_norm")

    def build(self) -> QNetwork:
        """Create the Q-network, or raise JobError if the actions are continuous."""
        if not self.spaces.is_discrete:
            raise JobError(
                f"DQN needs discrete actions, but {describe(self.environment)} has continuous "
                "ones. Use `sac` or `ppo`."
            )
        return QNetwork(ActionValues(self.spaces, self.model, self.duelling, self.width))

    def schedule(self) -> Exploration:
        """Return the linear schedule of ε."""
        return Exploration(self.learning_starts, self.exploration_steps, self.exploration)

    def hooks(self, model: nn.Module, _progress: Progress) -> TrainingHooks:
        """Return hooks that clip the gradient norm."""
        return GradientClipping(model, self.max_grad_norm)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Compute the importance-weighted Huber loss of the TD errors."""
        network = cast("QNetwork", model)
        data = Transitions(*batch.data)
        with torch.no_grad():
            next_NA = network.target.network(data.next_observations_N)
            chooser_NA = network(data.next_observations_N) if self.double else next_NA
            chosen_N = best_allowed(chooser_NA, data.next_masks_NA)
            next_N = next_NA.gather(1, chosen_N[:, None])[:, 0]
            wanted_N = data.rewards_N + self.gamma * data.goes_on_N * next_N
        values_N = network(data.observations_N).gather(1, data.actions_N[:, None])[:, 0]
        data.errors_N.copy_((values_N - wanted_N).detach())
        return (data.weights_N * F.smooth_l1_loss(values_N, wanted_N, reduction="none")).mean()
