"""Collects on-policy rollouts (segments), computes their advantages and splits them into
minibatches.

Legend: T steps, V environments, N = T·V samples, A discrete actions, K truncated episodes, B
sequences, L steps of a sequence, S state size.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from coterie.machine.dependencies.torch_modules import device_of
from coterie.tasks.environments import Outcome
from coterie.tasks.reinforcement.actor_critic import ActorCritic, RecurrentActorCritic, Sequences
from coterie.tasks.reinforcement.masks import as_tensor, join_masks
from coterie.tasks.reinforcement.networks import suitable_threads
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.types import Batch

NUM_EXAMPLES = 16  # steps in the example batch
MIN_MINIBATCH = 8  # steps, so that an agent with a small share does not train on single ones


class Experience(NamedTuple):
    """The training data of a rollout, one row per step."""

    observations_N: Tensor  # scaled
    actions_N: Tensor
    log_probabilities_N: Tensor  # under the policy that acted
    advantages_N: Tensor
    returns_N: Tensor  # targets of the value function
    masks_NA: Tensor | None = None

    def map(self, function: Callable[[Tensor], Tensor]) -> Experience:
        """Apply a function to each tensor."""
        return Experience._make(None if each is None else function(each) for each in self)

    def with_normal_advantages(self) -> Experience:
        """Return a copy whose advantages have mean 0 and standard deviation 1.

        >>> zeros = torch.zeros(2)
        >>> given = Experience(zeros, zeros, zeros, torch.tensor([1.0, 5.0]), zeros)
        >>> given.with_normal_advantages().advantages_N
        tensor([-1.,  1.])
        """
        normal_N = torch.layer_norm(self.advantages_N, self.advantages_N.shape, eps=1e-16)
        return self._replace(advantages_N=normal_N)


class CutEpisode(NamedTuple):
    """A truncated episode, whose remaining return must be bootstrapped."""

    step: int
    environment: int
    last_observation: NDArray[Any]


class Segment:
    """A rollout of all environments.

    Environments may take different numbers of steps, so `is_valid_TV` marks the steps that count.
    """

    def __init__(self, num_steps: int, num_environments: int) -> None:
        shape = (num_steps, num_environments)
        self.rewards_TV = np.zeros(shape, dtype=np.float32)
        self.has_ended_TV = np.zeros(shape, dtype=bool)
        self.is_valid_TV = np.zeros(shape, dtype=bool)
        self.raw_observations: list[NDArray[Any]] = []  # one (V, ...) array per step
        self.observations: list[Tensor] = []  # the networks' inputs
        self.actions: list[Tensor] = []
        self.masks: list[NDArray[np.bool_] | None] = []
        self.cut_episodes: list[CutEpisode] = []

    def add(self, step: int, outcome: Outcome) -> None:
        """Record one step of the first `len(outcome.rewards)` environments."""
        acting = slice(len(outcome.rewards))
        self.rewards_TV[step, acting] = outcome.rewards
        self.has_ended_TV[step, acting] = outcome.terminated | outcome.truncated
        self.is_valid_TV[step, acting] = True
        if not outcome.truncated.any():  # failed steps are also marked as truncated
            return
        self.is_valid_TV[step, list(outcome.lost)] = False
        for index in np.flatnonzero(outcome.truncated & ~outcome.terminated).tolist():
            self.cut_episodes.append(CutEpisode(step, index, outcome.observations[index]))


@dataclass(frozen=True)
class Horizon:
    """The discount factor and the λ of generalized advantage estimation (GAE)."""

    gamma: float
    gae_lambda: float


@torch.no_grad()
def play(
    model: ActorCritic,
    episodes: OngoingEpisodes,
    num_samples: int,
    inputs_of: Callable[[Tensor, int], Tensor],
) -> Segment:
    """Collect a rollout of `num_samples` steps over all environments.

    In the last step, only as many environments act as are needed. `inputs_of` receives the scaled
    observations and the number of acting environments, and returns the networks' inputs.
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
    """Compute advantages with GAE (Schulman et al. 2016).

    `next_values_V` are the values of the observations after the last step. An invalid step has no
    advantage, and its value bootstraps the step before it.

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
    """Compute the running discounted sum of rewards after each step, and update `sums_V`.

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


def minibatches(experience: Experience, num_passes: int, num_minibatches: int) -> Iterator[Batch]:
    """Yield shuffled minibatches for several epochs, with advantages normalised per minibatch."""
    num = len(experience.advantages_N)
    device = experience.advantages_N.device
    num_parts = min(num_minibatches, max(1, num // MIN_MINIBATCH))
    for _ in range(num_passes if num > 1 else 0):
        order_N = torch.randperm(num, device=device)
        parts = (
            [None] * num_parts
            if each is None
            else each.index_select(0, order_N).tensor_split(num_parts)
            for each in experience
        )
        for chosen in map(Experience._make, zip(*parts, strict=True)):
            yield Batch(chosen.with_normal_advantages(), len(chosen.advantages_N))


class SegmentCollector:
    """Collects a rollout with the current policy, and yields it in minibatches."""

    def __init__(
        self,
        model: ActorCritic,
        episodes: OngoingEpisodes,
        horizon: Horizon,
        num_passes: int,
        num_minibatches: int,
    ) -> None:
        self._model = model
        self._episodes = episodes
        self._horizon = horizon
        self._num_passes = num_passes
        self._num_minibatches = num_minibatches
        self._sums_V = np.zeros(episodes.num, dtype=np.float32)  # running discounted rewards
        self.remarks = episodes.remarks
        self.training_metrics = episodes.metrics

    def collect(self, num_samples: int) -> Iterator[Batch]:
        with suitable_threads(self._model):  # also covers the optimizer's steps
            yield from self._minibatches(num_samples)

    def _minibatches(self, num_samples: int) -> Iterator[Batch]:
        return minibatches(self._play(num_samples), self._num_passes, self._num_minibatches)

    def example(self) -> Batch:
        experience = self._play(NUM_EXAMPLES)
        return Batch(experience, len(experience.advantages_N))

    def _play(self, num_samples: int) -> Experience:
        """Collect a rollout, and return its valid steps."""
        experience, segment = self._play_segment(num_samples)
        if segment.is_valid_TV.all():
            return experience
        is_valid_N = _tensor(segment.is_valid_TV.reshape(-1), experience.actions_N)
        return experience.map(lambda values_N: values_N[is_valid_N])

    @torch.no_grad()
    def _play_segment(self, num_samples: int) -> tuple[Experience, Segment]:
        model = self._model
        segment = play(model, self._episodes, num_samples, self._inputs)
        num_steps, num = segment.rewards_TV.shape
        next_V = self._inputs(self._scaled(self._episodes.observations_V), num_acting=0)
        scaled_N = torch.cat([*segment.observations, next_V])
        actions_N = torch.cat(segment.actions)
        values_TV = model.values(scaled_N).reshape(num_steps + 1, num).cpu().numpy()
        masks_NA = as_tensor(join_masks(segment.masks, [num] * num_steps), scaled_N.device)
        logs_N, _ = model.log_probabilities(scaled_N[:-num], actions_N, masks_NA)
        self._scale_rewards(segment)
        self._add_what_was_cut(segment)
        if model.scaled.is_normalised:  # last, because the rollout used the old statistics
            model.scaled.update(_tensor(np.concatenate(segment.raw_observations), scaled_N))
        advantages_TV = advantages(segment, values_TV[:-1], values_TV[-1], self._horizon)
        experience = Experience(
            scaled_N[:-num],
            actions_N,
            logs_N,
            _tensor(advantages_TV.reshape(-1), logs_N),
            _tensor((advantages_TV + values_TV[:-1]).reshape(-1), logs_N),
            masks_NA,
        )
        return experience, segment

    def _inputs(self, scaled_V: Tensor, num_acting: int) -> Tensor:
        """Return the networks' inputs before the first `num_acting` environments step."""
        return scaled_V

    def _last_inputs(self, scaled_K: Tensor, before: Iterator[Tensor]) -> Tensor:
        """Return the inputs for episodes' final observations, given the inputs before them."""
        return scaled_K

    def _scaled(self, observations_V: np.ndarray[Any, Any]) -> Tensor:
        like = next(self._model.parameters())
        scaled_V: Tensor = self._model.scaled(_tensor(observations_V.copy(), like))
        return scaled_V

    def _scale_rewards(self, segment: Segment) -> None:
        """Divide rewards by the running standard deviation of their discounted sums."""
        returns = self._model.returns
        if returns.is_normalised:
            sums_TV = discounted_sums(segment, self._sums_V, self._horizon.gamma)
            returns.update(_tensor(sums_TV.reshape(-1), returns.mean))
            segment.rewards_TV /= float(returns.variance.sqrt()) + 1e-8

    def _add_what_was_cut(self, segment: Segment) -> None:
        """Bootstrap truncated episodes with the value of their final observation."""
        if not (cut := segment.cut_episodes):
            return
        last_K = self._scaled(np.stack([each.last_observation for each in cut]))
        before = (segment.observations[each.step][each.environment] for each in cut)
        last_K = self._last_inputs(last_K, before)
        for each, value in zip(cut, self._model.values(last_K).tolist(), strict=True):
            segment.rewards_TV[each.step, each.environment] += self._horizon.gamma * value

    def state(self) -> dict[str, Any]:
        return {**self._episodes.state(), "sums": torch.from_numpy(self._sums_V.copy())}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._episodes.restore(state)
        if "sums" in state and len(state["sums"]) == len(self._sums_V):
            self._sums_V = state["sums"].numpy().copy()

    def restart(self) -> None:
        self._episodes.restore({})
        self._sums_V[:] = 0.0


def _tensor(values: np.ndarray[Any, Any], like: Tensor) -> Tensor:
    return torch.from_numpy(values).to(like.device)


class SequenceCollector(SegmentCollector):
    """Collects rollouts with a recurrent policy, and yields minibatches of sequences.

    Hidden states last for whole episodes, but gradients flow back at most `length` steps.
    """

    _model: RecurrentActorCritic

    def __init__(
        self,
        model: RecurrentActorCritic,
        episodes: OngoingEpisodes,
        horizon: Horizon,
        num_passes: int,
        num_minibatches: int,
        length: int,
    ) -> None:
        super().__init__(model, episodes, horizon, num_passes, num_minibatches)
        self._length = length
        size = 2 * model.policy.cell.state_size
        self._states_VS = torch.zeros(episodes.num, size, device=device_of(model))

    def _inputs(self, scaled_V: Tensor, num_acting: int) -> Tensor:
        self._states_VS[torch.from_numpy(self._episodes.is_first_V)] = 0.0
        inputs_V = torch.cat([scaled_V.flatten(1), self._states_VS], dim=1)
        if num_acting:
            self._states_VS[:num_acting] = self._model.next_states(inputs_V[:num_acting])
        return inputs_V

    def _last_inputs(self, scaled_K: Tensor, before: Iterator[Tensor]) -> Tensor:
        states_KS = self._model.next_states(torch.stack(list(before)))
        return torch.cat([scaled_K.flatten(1), states_KS], dim=1)

    def _minibatches(self, num_samples: int) -> Iterator[Batch]:
        experience, segment = self._play_segment(num_samples)
        is_first_TV = torch.from_numpy(segment.has_ended_TV).roll(1, dims=0)
        is_first_TV[0] = False  # these inputs already hold the right states
        is_first_BL = self._sequences(is_first_TV.flatten())
        is_valid_BL = self._sequences(torch.from_numpy(segment.is_valid_TV).flatten())
        inputs_BL, *columns = (self._sequences(each) for each in experience if each is not None)
        num_parts = max(1, min(self._num_minibatches, num_samples // MIN_MINIBATCH))
        for _ in range(self._num_passes):
            for part in torch.randperm(len(inputs_BL)).tensor_split(num_parts):
                given = Sequences(inputs_BL[part], is_first_BL[part], is_valid_BL[part])
                steps = [values_BL[part][given.is_valid_BL] for values_BL in columns]
                if (num := len(steps[0])) > 1:
                    chosen = Experience(cast("Tensor", given), *steps)
                    yield Batch(chosen.with_normal_advantages(), num)

    def _sequences(self, values_N: Tensor) -> Tensor:
        """Split each environment's steps into sequences, and pad the last one with zeros."""
        values_TV = torch.unflatten(
            values_N.to(self._states_VS.device), 0, (-1, self._episodes.num)
        )
        length = min(self._length, len(values_TV))
        filling = values_TV.new_zeros(-len(values_TV) % length, *values_TV.shape[1:])
        values_VT = torch.cat([values_TV, filling]).transpose(0, 1)
        return values_VT.reshape(-1, length, *values_N.shape[1:])

    def state(self) -> dict[str, Any]:
        return {**super().state(), "states": self._states_VS.clone()}

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        if state["states"].shape == self._states_VS.shape:
            self._states_VS.copy_(state["states"])
