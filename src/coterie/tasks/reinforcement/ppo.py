"""Proximal Policy Optimization (Schulman et al. 2017).

Legend: N samples.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import ClassVar, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.machine.compute.torch_device import active_generators, fork_random_state
from coterie.machine.dependencies.torch_modules import device_of
from coterie.tasks.datasets.samples import built
from coterie.tasks.hooks import Progress, TrainingHooks
from coterie.tasks.reinforcement.actor_critic import (
    ActorCritic,
    RecurrentActorCritic,
    RecurrentPolicy,
)
from coterie.tasks.reinforcement.base import GradientClipping, ReinforcementTask
from coterie.tasks.reinforcement.cells import is_recurrent
from coterie.tasks.reinforcement.episodes import Episodes
from coterie.tasks.reinforcement.evaluation import MIN_EPISODES, preferred
from coterie.tasks.reinforcement.masks import Act
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.tasks.reinforcement.segments import (
    Experience,
    Horizon,
    SegmentCollector,
    SequenceCollector,
)
from coterie.types import Batch


@dataclass(frozen=True, eq=False)
class PPO(ReinforcementTask):
    """Proximal Policy Optimization with a clipped objective.

    PPO supports discrete and continuous actions, action masks and recurrent models. It is a good
    first choice when environment steps are cheap. The job's `batch` is the number of steps in one
    rollout over all agents. The keyword arguments of `ReinforcementTask`, such as `gamma`, also
    apply.

    Args:
        environment: A Gymnasium ID, or a function that returns an environment.
        model: A feature extractor, or a function that returns one. It may be recurrent.
        n_epochs: The number of optimization epochs on each rollout.
        minibatches: The number of minibatches in each of these epochs.
        gae_lambda: The λ of generalized advantage estimation (GAE).
        clip_range: How far the probability ratio may move from 1 before it is clipped.
        ent_coef: The weight of the entropy bonus.
        vf_coef: The weight of the value loss.
        max_grad_norm: The norm to which gradients are clipped.
        normalise: Whether to normalise observations and rewards with running statistics. By
            default, rewards are always normalised. Observations are normalised if the actions are
            continuous, or if the environment has one of Gymnasium's normalising wrappers.
        sequence_length: The number of steps of backpropagation through time for a recurrent model.
        deterministic: Whether the trained policy takes the most probable discrete actions instead
            of sampling them. By default, the policy samples if an evaluation shows that to be
            clearly better.

    Raises:
        JobError: If an argument is invalid.

    >>> task = PPO("CartPole-v1", num_environments=2)
    >>> task.name, task.build()(torch.zeros(1, 4)).shape
    ('CartPole-v1', torch.Size([1, 2]))
    """

    _can_factor: ClassVar[bool] = True
    n_epochs: int = 10
    minibatches: int = 32
    gae_lambda: float = 0.95
    clip_range: float = 0.2
    ent_coef: float = 0.0
    vf_coef: float = 0.5
    max_grad_norm: float = 0.5
    normalise: bool | None = None
    sequence_length: int = 16
    deterministic: bool | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_counts("n_epochs", "minibatches", "sequence_length")
        self._check_fractions("gae_lambda")
        self._check_positive("clip_range", "max_grad_norm")
        if self.deterministic is False and not self.spaces.is_discrete:
            raise JobError(
                "Only a single agent's discrete actions can be sampled after training. Remove "
                "`deterministic`."
            )

    @functools.cached_property
    def is_recurrent(self) -> bool:
        """Whether the feature extractor is recurrent."""
        with fork_random_state():
            return self.model is not None and is_recurrent(built("model", self.model))

    def _replaces(self, wrapper: str) -> bool:
        return self.normalise is not False

    def build(self) -> ActorCritic:
        """Create the policy and value networks."""
        is_normalised = self.normalise
        if is_normalised is None:
            is_normalised = bool(self.spaces.normalisers) or not self.spaces.is_discrete
        kind = RecurrentActorCritic if self.is_recurrent else ActorCritic
        # The value network would need many rollouts to grow to the scale of large returns.
        normalises_rewards = self.normalise is None and self.space_version > 4
        model = kind(self.spaces, self.model, is_normalised, self.width, normalises_rewards)
        model.is_sampled = self.deterministic is False
        return model

    def collector(self, model: nn.Module) -> SegmentCollector:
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
        if isinstance(model, RecurrentActorCritic):
            return RecurrentPolicy(model)
        if isinstance(model, ActorCritic) and model.is_sampled:
            device = device_of(model)
            return lambda seen, action_mask=None: model.decide(seen.to(device), action_mask, True)
        return super().policy(model)

    def play(self, model: nn.Module, num_episodes: int, seed: int) -> Episodes:
        """Play complete episodes. Sampled actions depend only on `seed`."""
        if not (isinstance(model, ActorCritic) and model.is_sampled):
            return super().play(model, num_episodes, seed)
        with fork_random_state():
            torch.default_generator.manual_seed(seed)
            for generator in active_generators()[1:]:
                generator.set_state(generator.seeded_state(seed))
            return replace(super().play(model, num_episodes, seed), is_sampled=True)

    @property
    def num_modes(self) -> int:
        is_open = self.deterministic is None and self.test_episodes >= MIN_EPISODES
        return 2 if is_open and self.spaces.is_discrete else 1

    def _scores(self, model: nn.Module, play: Callable[[], Episodes]) -> dict[str, float]:
        if self.num_modes == 1 or not isinstance(model, ActorCritic):
            return super()._scores(model, play)
        before = model.is_sampled
        try:
            model.is_sampled = False
            greedy = play()
            model.is_sampled = True
            sampled = play()
        finally:
            model.is_sampled = before
        return super()._scores(model, lambda: preferred(greedy, sampled))

    @property
    def input_shape(self) -> tuple[int, ...]:
        """The shape of one input. A recurrent model takes the whole episode so far."""
        shape = self.spaces.observation_shape
        return (-1, *shape) if self.is_recurrent else shape

    def hooks(self, model: nn.Module, _progress: Progress) -> TrainingHooks:
        """Return hooks that clip the gradient norm."""
        return GradientClipping(model, self.max_grad_norm)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Compute the clipped surrogate loss plus the value loss, minus the entropy bonus."""
        policy = cast("ActorCritic", model)
        data = Experience(*batch.data)
        logs_N, entropy = policy.log_probabilities(
            data.observations_N, data.actions_N, data.masks_NA
        )
        ratios_N = (logs_N - data.log_probabilities_N).exp()
        clipped_N = ratios_N.clamp(1 - self.clip_range, 1 + self.clip_range)
        gains_N = torch.minimum(ratios_N * data.advantages_N, clipped_N * data.advantages_N)
        values_N = policy.values(data.observations_N)
        loss = self.vf_coef * F.mse_loss(values_N, data.returns_N) - gains_N.mean()
        return loss - self.ent_coef * entropy if self.ent_coef else loss
