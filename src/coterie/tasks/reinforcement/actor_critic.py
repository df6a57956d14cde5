"""A policy, and an estimate of the return that it brings from a state on.

Legend: B observations, A choices or numbers of an action.
"""

from __future__ import annotations

import math

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.tasks.environments import Spaces
from coterie.tasks.reinforcement.masks import best_allowed, masked
from coterie.tasks.reinforcement.networks import (
    ModelSource,
    Scaled,
    feature_size,
    head,
    make_body,
)

POLICY_GAIN = 0.01  # the first policy is nearly uniform
LOG_ROOT_TAU = 0.5 * math.log(2 * math.pi)


class ActorCritic(nn.Module):
    """Two networks that share nothing but the scale of observations.

    Choices are drawn by their logits, numbers from normal distributions around the outputs, whose
    deviations depend on no observation.

    >>> model = ActorCritic(Spaces((4,), num_actions=2))
    >>> model(torch.zeros(3, 4)).shape, model.values(torch.zeros(3, 4)).shape
    (torch.Size([3, 2]), torch.Size([3]))
    """

    def __init__(
        self,
        spaces: Spaces,
        source: ModelSource | None = None,
        is_normalised: bool = False,
        width: int = 64,
    ) -> None:
        super().__init__()
        self.is_discrete = spaces.is_discrete
        self.scaled = Scaled(spaces, is_normalised)
        self.returns = Scaled(Spaces(()), is_normalised)  # of discounted rewards
        self.policy, self.value = self._networks(spaces, source, width)
        if not self.is_discrete:
            self.log_deviation = nn.Parameter(torch.zeros(spaces.action_size))

    def _networks(
        self, spaces: Spaces, source: ModelSource | None, width: int
    ) -> tuple[nn.Module, nn.Module]:
        num_outputs = spaces.num_actions or spaces.action_size
        bodies = [make_body(source, spaces, width, nn.Tanh) for _ in range(2)]
        size = feature_size(bodies[0], spaces)
        policy = nn.Sequential(bodies[0], head(size, num_outputs, POLICY_GAIN))
        return policy, nn.Sequential(bodies[1], head(size, 1, gain=1.0))

    def forward(self, observations_B: Tensor) -> Tensor:
        """The policy's outputs: logits of choices, or the means of numbers."""
        outputs_BA: Tensor = self.policy(self.scaled(observations_B))
        return outputs_BA

    def values(self, scaled_B: Tensor) -> Tensor:
        """The expected returns from these scaled observations on."""
        values_B: Tensor = self.value(scaled_B)
        return values_B[:, 0]

    def greedy(self, observations_B: Tensor, action_mask: Tensor | None = None) -> Tensor:
        """The actions that the policy prefers."""
        outputs_BA: Tensor = type(self).forward(self, observations_B)  # not that of `coterie.load`
        return best_allowed(outputs_BA, action_mask) if self.is_discrete else outputs_BA

    def draw(self, scaled_B: Tensor, masks_BA: Tensor | None = None) -> Tensor:
        """Actions drawn from the policy for scaled observations."""
        outputs_BA = masked(self.policy(scaled_B), masks_BA)
        if self.is_discrete:  # the Gumbel-max trick: faster than torch.multinomial
            return (outputs_BA - torch.empty_like(outputs_BA).exponential_().log_()).argmax(1)
        drawn_BA: Tensor = outputs_BA + self.log_deviation.exp() * torch.randn_like(outputs_BA)
        return drawn_BA

    def log_probabilities(
        self, scaled_B: Tensor, actions: Tensor, masks_BA: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Of these actions, and the mean entropy of the policy."""
        outputs_BA = masked(self.policy(scaled_B), masks_BA)
        if self.is_discrete:
            logs_BA = F.log_softmax(outputs_BA, dim=1)
            entropy = -(logs_BA.exp() * logs_BA).sum(1).mean()
            return logs_BA.gather(1, actions[:, None])[:, 0], entropy
        logs_BA = -0.5 * ((actions - outputs_BA) / self.log_deviation.exp()).square()
        scale = self.log_deviation + LOG_ROOT_TAU
        return (logs_BA - scale).sum(1), (scale + 0.5).sum()
