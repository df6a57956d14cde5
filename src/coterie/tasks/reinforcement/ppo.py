"""Proximal policy optimisation (Schulman et al. 2017), for choices and for continuous actions.

Legend: N samples.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.former_names import with_former_attributes
from coterie.machine.torch_device import fork_random_state
from coterie.tasks.hooks import Progress, TrainingHooks
from coterie.tasks.reinforcement.actor_critic import (
    ActorCritic,
    RecurrentActorCritic,
    RecurrentPolicy,
)
from coterie.tasks.reinforcement.base import GradientClipping, ReinforcementTask
from coterie.tasks.reinforcement.cells import is_recurrent
from coterie.tasks.reinforcement.episodes import Act
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.tasks.reinforcement.segments import (
    Experience,
    Horizon,
    SegmentCollector,
    SequenceCollector,
)
from coterie.tasks.samples import built
from coterie.types import Batch


@with_former_attributes
@dataclass(frozen=True, eq=False)
class PPO(ReinforcementTask):
    """Learns several times from each segment, but stays near the policy that played it.

    The first choice: robust, for choices and for continuous actions, where steps are cheap.

    >>> task = PPO("CartPole-v1", num_environments=2)
    >>> task.name, task.build()(torch.zeros(1, 4)).shape
    ('CartPole-v1', torch.Size([1, 2]))
    """

    n_epochs: int = 10  # over each segment
    minibatches: int = 32  # of each pass
    gae_lambda: float = 0.95  # λ: how far rewards count, rather than estimates
    clip_range: float = 0.2  # how far the probability of an action may move, as a ratio
    ent_coef: float = 0.0  # weight of a bonus for undecided policies
    vf_coef: float = 0.5  # of the loss of the estimates
    max_grad_norm: float = 0.5
    normalise: bool | None = None  # observations and rewards; by default with continuous actions
    sequence_length: int = 16  # steps through which the gradient of a recurrent model goes back

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_counts("n_epochs", "minibatches", "sequence_length")
        self._check_fractions("gae_lambda")
        self._check_positive("clip_range", "max_grad_norm")

    @functools.cached_property
    def is_recurrent(self) -> bool:
        """Whether the model remembers the episode so far."""
        with fork_random_state():
            return self.model is not None and is_recurrent(built("model", self.model))

    def build(self) -> ActorCritic:
        """A new policy, and the estimate of its returns."""
        is_normalised = self.normalise
        if is_normalised is None:
            is_normalised = not self.spaces.is_discrete
        kind = RecurrentActorCritic if self.is_recurrent else ActorCritic
        return kind(self.spaces, self.model, is_normalised, self.width)

    def collector(self, model: nn.Module) -> SegmentCollector:
        """A new one, with environments of its own."""
        episodes = OngoingEpisodes(self.environment_source, self.num_environments)
        horizon = Horizon(self.gamma, self.gae_lambda)
        if isinstance(model, RecurrentActorCritic):
            return SequenceCollector(
                model, episodes, horizon, self.n_epochs, self.minibatches, self.sequence_length
            )
        return SegmentCollector(
            cast("ActorCritic", model), episodes, horizon, self.n_epochs, self.minibatches
        )

    def policy(self, model: nn.Module) -> Act:
        """How the model acts in a test."""
        if isinstance(model, RecurrentActorCritic):
            return RecurrentPolicy(model)
        return super().policy(model)

    @property
    def input_shape(self) -> tuple[int, ...]:
        """A recurrent model reads all observations of an episode so far."""
        shape = self.spaces.observation_shape
        return (-1, *shape) if self.is_recurrent else shape

    def hooks(self, model: nn.Module, _progress: Progress) -> TrainingHooks:
        """Clips the norm of the whole gradient."""
        return GradientClipping(model, self.max_grad_norm)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """The clipped objective, with that of the estimates and the bonus."""
        policy, data = cast("ActorCritic", model), Experience(*batch.data)
        logs_N, entropy = policy.log_probabilities(
            data.observations_N, data.actions_N, data.masks_NA
        )
        ratios_N = (logs_N - data.log_probabilities_N).exp()
        clipped_N = ratios_N.clamp(1 - self.clip_range, 1 + self.clip_range)
        gains_N = torch.minimum(ratios_N * data.advantages_N, clipped_N * data.advantages_N)
        values_N = policy.values(data.observations_N)
        loss = self.vf_coef * F.mse_loss(values_N, data.returns_N) - gains_N.mean()
        return loss - self.ent_coef * entropy if self.ent_coef else loss
