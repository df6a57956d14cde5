"""Collects on-policy rollouts (segments), computes their advantages and splits them into
minibatches.

Legend: T steps, V environments, N = T·V samples, A discrete actions, K truncated episodes, B
sequences, L steps of a sequence, S state size.
"""

from __future__ import annotations

import abc
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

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
        self.observations: Sequence[Tensor] = ()  # the networks' inputs in each step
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


Part = list[Any]  # the training data of consecutive steps, as tensors


def copy_of(outcome: Outcome) -> Outcome:
    """Copy the arrays of an outcome, which an array-native environment may write to again."""
    return Outcome._make([*(each.copy() for each in outcome[:4]), *outcome[4:]])


def join_parts(parts: Sequence[Part], device: torch.device) -> Experience:
    """Concatenate parts that hold the fields of `Experience`."""
    if len(parts) == 1:
        return Experience(*parts[0]).map(lambda values: values.to(device))
    *columns, masks = zip(*parts, strict=True)
    if (known := next((each for each in masks if each is not None), None)) is not None:
        allow_all = (known.new_ones(len(rows), *known.shape[1:]) for rows in columns[0])
        pairs = zip(masks, allow_all, strict=True)
        columns.append(tuple(default if own is None else own for own, default in pairs))
    return Experience(*(torch.cat([each.to(device) for each in column]) for column in columns))


class OnPolicyCollector(abc.ABC):
    """Collects a rollout in parts, and trains on the parts of one or several agents."""

    def __init__(self, model: nn.Module, episodes: OngoingEpisodes) -> None:
        self.episodes = episodes
        self.remarks = episodes.remarks
        self._model = model
        self._device = device_of(model)
        self._steps: list[Any] = []  # of the unfinished part
        self._parts: list[Part] = []

    @abc.abstractmethod
    def _step(self, num_acting: int) -> Any:
        """Step the first environments, and return a record of that."""

    @abc.abstractmethod
    def _part_of(self, steps: list[Any]) -> Part:
        """Compute the training data of the latest steps."""

    @abc.abstractmethod
    def batches(self, parts: Sequence[Part]) -> Iterator[Batch]:
        """Yield the minibatches of a rollout."""

    def collect(self, num_samples: int) -> Iterator[Batch]:
        with suitable_threads(self._model):  # also covers the optimizer's steps
            yield from self.batches(self._play(num_samples))

    def _play(self, num_samples: int) -> list[Part]:
        self._forget_steps()  # of an aborted rollout
        while num_samples:
            num_samples -= self.act(num_samples)
        return self.take_parts()

    def share(self, num_agents: int) -> None:
        self.end_part()
        self.episodes.share(num_agents)

    @torch.no_grad()
    def act(self, max_steps: int) -> int:
        self.episodes.begin()
        num_acting = min(max_steps, self.episodes.num_active)
        self._steps.append(self._step(num_acting))
        if num_acting < self.episodes.num_active:  # The other episodes would have a gap.
            self.end_part()
        return num_acting

    @torch.no_grad()
    def end_part(self) -> None:
        steps, self._steps = self._steps, []
        if steps:
            self._parts.append(self._part_of(steps))

    def take_parts(self) -> list[Part]:
        self.end_part()
        parts, self._parts = self._parts, []
        return parts

    def _forget_steps(self) -> None:
        self._steps = []
        self._parts = []


class SegmentCollector(OnPolicyCollector):
    """Collects a rollout with the current policy, and yields it in minibatches."""

    _model: ActorCritic

    def __init__(
        self,
        model: ActorCritic,
        episodes: OngoingEpisodes,
        horizon: Horizon,
        num_passes: int,
        num_minibatches: int,
    ) -> None:
        super().__init__(model, episodes)
        self._horizon = horizon
        self._num_passes = num_passes
        self._num_minibatches = num_minibatches
        self._sums_V = np.zeros(episodes.num, dtype=np.float32)  # running discounted rewards
        self.training_metrics = episodes.metrics

    def batches(self, parts: Sequence[Part]) -> Iterator[Batch]:
        return minibatches(join_parts(parts, self._device), self._num_passes, self._num_minibatches)

    def example(self) -> Batch:
        experience = join_parts(self._play(NUM_EXAMPLES), self._device)
        return Batch(experience, len(experience.advantages_N))

    def _step(self, num_acting: int) -> Any:
        episodes = self.episodes
        raw_V = episodes.observations_V[: episodes.num_active].copy()
        scaled_V = self._model.scaled(torch.from_numpy(raw_V).to(self._device))
        inputs_V = self._inputs(scaled_V, num_acting)
        masks_VA = episodes.masks(len(raw_V))
        actions_V = self._model.draw(inputs_V, as_tensor(masks_VA, self._device))
        outcome = episodes.step(actions_V[:num_acting].cpu().numpy())
        return raw_V, inputs_V, actions_V, masks_VA, copy_of(outcome)

    def _part_of(self, steps: list[Any]) -> Part:
        experience, segment = self._segment_of(steps)
        if segment.is_valid_TV.all():
            return list(experience)
        is_valid_N = _tensor(segment.is_valid_TV.reshape(-1), experience.actions_N)
        return list(experience.map(lambda values_N: values_N[is_valid_N]))

    def _segment_of(self, steps: list[Any]) -> tuple[Experience, Segment]:
        model = self._model
        raw, inputs, actions, masks, outcomes = zip(*steps, strict=True)
        num_steps = len(steps)
        num = self.episodes.num_active
        segment = Segment(num_steps, num)
        segment.observations = inputs
        for step, outcome in enumerate(outcomes):
            segment.add(step, outcome)
        next_V = self._inputs(self._scaled(self.episodes.observations_V[:num]), num_acting=0)
        scaled_N = torch.cat([*inputs, next_V])
        actions_N = torch.cat(actions)
        values_TV = model.values(scaled_N).reshape(num_steps + 1, num).cpu().numpy()
        masks_NA = as_tensor(join_masks(masks, [num] * num_steps), scaled_N.device)
        logs_N, _ = model.log_probabilities(scaled_N[:-num], actions_N, masks_NA)
        self._scale_rewards(segment)
        self._add_what_was_cut(segment)
        if model.scaled.is_normalised:  # last, because the rollout used the old statistics
            model.scaled.update(_tensor(np.concatenate(raw), scaled_N))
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
            sums_V = self._sums_V[: self.episodes.num_active]
            sums_TV = discounted_sums(segment, sums_V, self._horizon.gamma)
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
        return {**self.episodes.state(), "sums": torch.from_numpy(self._sums_V.copy())}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._forget_steps()
        self.episodes.restore(state)
        if "sums" in state and len(state["sums"]) == len(self._sums_V):
            self._sums_V = state["sums"].numpy().copy()

    def restart(self) -> None:
        self.episodes.restore({})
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
        self._states_VS[torch.from_numpy(self.episodes.is_first_V)] = 0.0
        inputs_V = torch.cat([scaled_V.flatten(1), self._states_VS[: len(scaled_V)]], dim=1)
        if num_acting:
            self._states_VS[:num_acting] = self._model.next_states(inputs_V[:num_acting])
        return inputs_V

    def _last_inputs(self, scaled_K: Tensor, before: Iterator[Tensor]) -> Tensor:
        states_KS = self._model.next_states(torch.stack(list(before)))
        return torch.cat([scaled_K.flatten(1), states_KS], dim=1)

    def example(self) -> Batch:
        return next(self.batches(self._play(NUM_EXAMPLES)))

    def _part_of(self, steps: list[Any]) -> Part:
        experience, segment = self._segment_of(steps)
        is_first_TV = torch.from_numpy(segment.has_ended_TV).roll(1, dims=0)
        is_first_TV[0] = False  # these inputs already hold the right states
        is_first_BL = self._sequences(is_first_TV.flatten())
        is_valid_BL = self._sequences(torch.from_numpy(segment.is_valid_TV).flatten())
        return [is_first_BL, is_valid_BL, *experience.map(self._sequences)]

    def batches(self, parts: Sequence[Part]) -> Iterator[Batch]:
        length = max(part[0].shape[1] for part in parts)
        parts = [[_padded(values, length) for values in part] for part in parts]
        is_first_BL = torch.cat([part[0].to(self._device) for part in parts])
        is_valid_BL = torch.cat([part[1].to(self._device) for part in parts])
        joined = join_parts([part[2:] for part in parts], self._device)
        inputs_BL, *columns = (each for each in joined if each is not None)
        num_samples = int(is_valid_BL.sum())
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
            values_N.to(self._states_VS.device), 0, (-1, self.episodes.num_active)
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


def _padded(values_BL: Tensor | None, length: int) -> Tensor | None:
    if values_BL is None or values_BL.shape[1] == length:
        return values_BL
    filling = values_BL.new_zeros(len(values_BL), length - values_BL.shape[1], *values_BL.shape[2:])
    return torch.cat([values_BL, filling], dim=1)
