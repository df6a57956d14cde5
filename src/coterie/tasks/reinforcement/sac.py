"""Soft actor-critic (Haarnoja et al. 2018), for continuous actions.

Legend: B observations, N samples, A numbers of an action.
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
from coterie.tasks.reinforcement.replay import Transitions
from coterie.tasks.reinforcement.replay_task import Exploration, ReplayTask
from coterie.types import Batch

MIN_LOG_DEVIATION, MAX_LOG_DEVIATION = -20.0, 2.0


def _layers(num_inputs: int, width: int, num_outputs: int) -> nn.Sequential:
    return nn.Sequential(
        *(nn.Linear(num_inputs, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()),
        nn.Linear(width, num_outputs),
    )


@contextmanager
def _frozen(network: nn.Module) -> Iterator[None]:
    """What is computed within the block brings these parameters no gradient."""
    trained = [p.requires_grad_(False) for p in network.parameters() if p.requires_grad]
    try:
        yield
    finally:
        for parameter in trained:
            parameter.requires_grad_(True)


class Policy(nn.Module):
    """Normal distributions of numbers, which tanh brings to −1..1."""

    def __init__(self, spaces: Spaces, source: ModelSource | None, width: int) -> None:
        super().__init__()
        self.scaled = Scaled(spaces, is_normalised=False)
        self.features = make_features(source, spaces)
        size = feature_size(self.features, spaces)
        self.layers = _layers(size, width, 2 * spaces.action_size)

    def forward(self, observations_B: Tensor) -> tuple[Tensor, Tensor]:
        """Means and logarithms of deviations."""
        outputs = self.layers(self.features(self.scaled(observations_B)))
        means_BA, logs_BA = outputs.chunk(2, dim=1)
        return means_BA, logs_BA.clamp(MIN_LOG_DEVIATION, MAX_LOG_DEVIATION)

    def draw(self, observations_B: Tensor) -> tuple[Tensor, Tensor]:
        """Actions, and the logarithms of their probability densities."""
        means_BA, logs_BA = self(observations_B)
        noise_BA = torch.randn_like(means_BA)
        raw_BA = means_BA + logs_BA.exp() * noise_BA
        normal_BA = -0.5 * noise_BA.square() - logs_BA - 0.5 * math.log(2 * math.pi)
        # log(1 − tanh²x), which stays exact where tanh is nearly 1.
        slope_BA = 2 * (math.log(2) - raw_BA - F.softplus(-2 * raw_BA))
        return raw_BA.tanh(), (normal_BA - slope_BA).sum(1)


class Critic(nn.Module):
    """The return that an action promises."""

    def __init__(self, spaces: Spaces, source: ModelSource | None, width: int) -> None:
        super().__init__()
        self.scaled = Scaled(spaces, is_normalised=False)
        self.features = make_features(source, spaces)
        size = feature_size(self.features, spaces, spaces.action_size)
        self.layers = _layers(size, width, 1)

    def forward(self, observations_B: Tensor, actions_BA: Tensor) -> Tensor:
        """One value for each observation with its action."""
        features_B = self.features(self.scaled(observations_B))
        values_B1: Tensor = self.layers(torch.cat([features_B, actions_BA], dim=1))
        return values_B1[:, 0]


class TwoCritics(nn.Module):
    """Two estimates, of which the lower one counts: the higher one is often too high."""

    def __init__(self, spaces: Spaces, source: ModelSource | None, width: int) -> None:
        super().__init__()
        self.first, self.second = (Critic(spaces, source, width) for _ in range(2))

    def forward(self, observations_B: Tensor, actions_BA: Tensor) -> tuple[Tensor, Tensor]:
        """Both estimates."""
        return self.first(observations_B, actions_BA), self.second(observations_B, actions_BA)


class SoftActorCritic(nn.Module):
    """The policy, its critics with their slow copy, and the worth of randomness."""

    def __init__(self, spaces: Spaces, source: ModelSource | None, width: int) -> None:
        super().__init__()
        self.policy = Policy(spaces, source, width)
        self.critics = TwoCritics(spaces, source, width)
        self.target = SlowCopy(self.critics)
        self.log_temperature = nn.Parameter(torch.zeros(()))  # α, by which entropy is a reward

    def forward(self, observations_B: Tensor) -> Tensor:
        """The actions without noise."""
        means_BA: Tensor = self.policy(observations_B)[0]
        return means_BA.tanh()

    def greedy(self, observations_B: Tensor) -> Tensor:
        """The actions without noise in −1..1, also if `coterie.load` has scaled the outputs."""
        return type(self).forward(self, observations_B)

    def explore(
        self, observations_V: Tensor, randomness: float, masks_VA: Tensor | None = None
    ) -> Tensor:
        """Actions of the policy with its noise, and some that know nothing of it."""
        actions_VA, _ = self.policy.draw(observations_V)
        is_random_V1 = torch.rand(len(actions_VA), 1, device=actions_VA.device) < randomness
        return torch.where(is_random_V1, torch.rand_like(actions_VA) * 2 - 1, actions_VA)

    def follow(self, rate: float) -> None:
        """Move the target towards the critics."""
        self.target.follow(self.critics, rate)


@dataclass(frozen=True, eq=False)
class SAC(ReplayTask):
    """Learns continuous actions from all steps so far, and stays as random as pays.

    Where actions are numbers and steps are slow or dear.

    >>> SAC("Pendulum-v1").build()(torch.zeros(1, 3)).shape
    torch.Size([1, 1])
    """

    width: int = 256
    updates_per_step: float = 1.0
    replay_batch: int = 256
    tau: float = 0.005

    def build(self) -> SoftActorCritic:
        """New networks."""
        if self.spaces.is_discrete:
            raise JobError(
                "expected numbers as actions for sac, found choices in "
                f"{describe(self.environment)}; use dqn or ppo"
            )
        if not self.spaces.is_bounded:
            raise JobError(
                f"SAC needs bounded actions, but {describe(self.environment)} has infinite or huge "
                "bounds. Give its `action_space` real bounds, or use `ppo`. If bounds of 1e8 or "
                "more are the real ones, set `task.space_version: 1`."
            )
        return SoftActorCritic(self.spaces, self.model, self.width)

    def schedule(self) -> Exploration:
        """Random actions at first; then the policy's own noise explores."""
        return Exploration(self.learning_starts, falls_for=0, last=0.0)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """The losses of critics, policy and temperature; none moves the others' parameters."""
        agent, data = cast("SoftActorCritic", model), Transitions(*batch.data)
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
        surplus = actions_NA.shape[1] - logs_N.detach().mean()  # of entropy over −A
        temperature_loss = agent.log_temperature * surplus
        return critic_loss + policy_loss + temperature_loss
