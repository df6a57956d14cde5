"""Soft Actor-Critic (Haarnoja et al. 2018).

Legend: B observations, V environments, N samples, A action dimensions.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.tasks.environments import Spaces
from coterie.tasks.environments.make import describe
from coterie.tasks.reinforcement.networks import (
    ModelSource,
    Scaled,
    SlowCopy,
    feature_size,
    make_features,
)
from coterie.tasks.reinforcement.replay_task import Exploration, ReplayTask, Transitions
from coterie.types import Batch

MIN_LOG_DEVIATION, MAX_LOG_DEVIATION = -20.0, 2.0


def _layers(num_inputs: int, width: int, num_outputs: int) -> nn.Sequential:
    return nn.Sequential(
        *(nn.Linear(num_inputs, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()),
        nn.Linear(width, num_outputs),
    )


@contextmanager
def _frozen(network: nn.Module) -> Iterator[None]:
    """Keep the network's parameters out of the graphs that are built within the block."""
    trained = [p.requires_grad_(False) for p in network.parameters() if p.requires_grad]
    try:
        yield
    finally:
        for parameter in trained:
            parameter.requires_grad_(True)


class Policy(nn.Module):
    """A Gaussian policy whose actions are squashed to [-1, 1] by tanh."""

    def __init__(self, spaces: Spaces, source: ModelSource | None, width: int) -> None:
        super().__init__()
        self.scaled = Scaled(spaces, is_normalised=bool(spaces.normalisers))
        self.features = make_features(source, spaces)
        size = feature_size(self.features, spaces)
        self.layers = _layers(size, width, 2 * spaces.action_size)

    def forward(self, observations_B: Tensor) -> tuple[Tensor, Tensor]:
        """Return the means and log standard deviations."""
        outputs = self.layers(self.features(self.scaled(observations_B)))
        means_BA, logs_BA = outputs.chunk(2, dim=1)
        return means_BA, logs_BA.clamp(MIN_LOG_DEVIATION, MAX_LOG_DEVIATION)

    def draw(self, observations_B: Tensor) -> tuple[Tensor, Tensor]:
        """Sample actions, and return them with their log-densities."""
        means_BA, logs_BA = self(observations_B)
        noise_BA = torch.randn_like(means_BA)
        raw_BA = means_BA + logs_BA.exp() * noise_BA
        normal_BA = -0.5 * noise_BA.square() - logs_BA - 0.5 * math.log(2 * math.pi)
        # This is log(1 − tanh²x) in a form that is stable where tanh is close to 1.
        slope_BA = 2 * (math.log(2) - raw_BA - F.softplus(-2 * raw_BA))
        return raw_BA.tanh(), (normal_BA - slope_BA).sum(1)


class Critic(nn.Module):
    """Estimates the Q-value of an observation and an action."""

    def __init__(self, spaces: Spaces, source: ModelSource | None, width: int) -> None:
        super().__init__()
        self.scaled = Scaled(spaces, is_normalised=bool(spaces.normalisers))
        self.features = make_features(source, spaces)
        size = feature_size(self.features, spaces, spaces.action_size)
        self.layers = _layers(size, width, 1)

    def forward(self, observations_B: Tensor, actions_BA: Tensor) -> Tensor:
        features_B = self.features(self.scaled(observations_B))
        values_B1: Tensor = self.layers(torch.cat([features_B, actions_BA], dim=1))
        return values_B1[:, 0]


class TwoCritics(nn.Module):
    """Twin critics. Using the lower of their estimates counters overestimation."""

    def __init__(self, spaces: Spaces, source: ModelSource | None, width: int) -> None:
        super().__init__()
        self.first, self.second = (Critic(spaces, source, width) for _ in range(2))

    def forward(self, observations_B: Tensor, actions_BA: Tensor) -> tuple[Tensor, Tensor]:
        return self.first(observations_B, actions_BA), self.second(observations_B, actions_BA)


class SoftActorCritic(nn.Module):
    """The policy, the twin critics with their target network, and the entropy coefficient."""

    def __init__(self, spaces: Spaces, source: ModelSource | None, width: int) -> None:
        super().__init__()
        self.policy = Policy(spaces, source, width)
        self.critics = TwoCritics(spaces, source, width)
        self.target = SlowCopy(self.critics)
        self.log_temperature = nn.Parameter(torch.zeros(()))  # log α, the entropy coefficient

    def forward(self, observations_B: Tensor) -> Tensor:
        """Return the deterministic actions."""
        means_BA: Tensor = self.policy(observations_B)[0]
        return means_BA.tanh()

    def greedy(self, observations_B: Tensor) -> Tensor:
        """Return deterministic actions in [-1, 1], even if `coterie.load` rescales `forward`."""
        return type(self).forward(self, observations_B)

    def explore(
        self, observations_V: Tensor, randomness: float, masks_VA: Tensor | None = None
    ) -> Tensor:
        """Sample actions from the policy, or uniformly with probability `randomness`."""
        actions_VA, _ = self.policy.draw(observations_V)
        is_random_V1 = torch.rand(len(actions_VA), 1, device=actions_VA.device) < randomness
        return torch.where(is_random_V1, torch.rand_like(actions_VA) * 2 - 1, actions_VA)

    def follow(self, rate: float) -> None:
        """Update the target critics by Polyak averaging."""
        self.target.follow(self.critics, rate)


@dataclass(frozen=True, eq=False)
class SAC(ReplayTask):
    """Soft Actor-Critic, which maximises reward plus entropy and tunes the entropy coefficient
    automatically.

    SAC needs bounded continuous actions. It reuses past steps, so it suits environments whose steps
    are slow or expensive. The keyword arguments of `ReinforcementTask`, such as `gamma`, also
    apply.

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

    Raises:
        JobError: If an argument is invalid.

    >>> SAC("Pendulum-v1").build()(torch.zeros(1, 3)).shape
    torch.Size([1, 1])
    """

    width: int = 256
    updates_per_step: float = 1.0
    replay_batch: int = 256
    tau: float = 0.005

    def build(self) -> SoftActorCritic:
        """Create the networks, or raise JobError if the actions are discrete or unbounded."""
        if self.spaces.is_discrete:
            raise JobError(
                f"SAC needs continuous actions, but {describe(self.environment)} has discrete "
                "ones. Use `dqn` or `ppo`."
            )
        if not self.spaces.is_bounded:
            raise JobError(
                f"SAC needs bounded actions, but {describe(self.environment)} has infinite or huge "
                "bounds. Give its `action_space` real bounds, or use `ppo`. If bounds of 1e8 or "
                "more are the real ones, set `task.space_version: 1`."
            )
        return SoftActorCritic(self.spaces, self.model, self.width)

    def schedule(self) -> Exploration:
        """Return a schedule with uniformly random actions until training starts, and none after."""
        return Exploration(self.learning_starts, falls_for=0, last=0.0)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Sum the critic, policy and temperature losses. Each affects only its own parameters."""
        agent = cast("SoftActorCritic", model)
        data = Transitions(*batch.data)
        temperature = agent.log_temperature.exp().detach()
        with torch.no_grad():
            next_NA, next_logs_N = agent.policy.draw(data.next_observations_N)
            next_N = torch.minimum(*agent.target.network(data.next_observations_N, next_NA))
            next_N = next_N - temperature * next_logs_N
            wanted_N = data.rewards_N + self.gamma * data.goes_on_N * next_N
        estimates = agent.critics(data.observations_N, data.actions_N)
        first_N, second_N = (values_N - wanted_N for values_N in estimates)
        data.errors_N.copy_(first_N.detach())
        critic_loss: Tensor = (data.weights_N * (first_N.square() + second_N.square())).mean()
        actions_NA, logs_N = agent.policy.draw(data.observations_N)
        with _frozen(agent.critics):
            promised = agent.critics(data.observations_N, actions_NA)
        policy_loss = (temperature * logs_N - torch.minimum(*promised)).mean()
        surplus = actions_NA.shape[1] - logs_N.detach().mean()  # entropy minus its target, −A
        temperature_loss = agent.log_temperature * surplus
        return critic_loss + policy_loss + temperature_loss
