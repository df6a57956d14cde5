"""Plays segments with the present policy, and passes over each several times.

Legend: T steps, V environments, N samples, A choices, K episodes that were cut off.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coterie.tasks.reinforcement.actor_critic import ActorCritic
from coterie.tasks.reinforcement.masks import as_tensor, join_masks
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.tasks.reinforcement.segments import (
    Experience,
    Horizon,
    Segment,
    advantages,
    discounted_sums,
    play,
)
from coterie.tasks.reinforcement.threads import suitable_threads
from coterie.types import Batch

NUM_EXAMPLES = 16  # steps, to try a model
MIN_MINIBATCH = 8  # steps: agents with small shares would otherwise learn from single ones


def minibatches(experience: Experience, num_passes: int, num_minibatches: int) -> Iterator[Batch]:
    """Each step once in each pass, in a new order, with advantages normalised by minibatch."""
    num, device = len(experience.advantages_N), experience.advantages_N.device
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
    """Steps of the policy as it is, in minibatches."""

    def __init__(
        self,
        model: ActorCritic,
        episodes: OngoingEpisodes,
        horizon: Horizon,
        num_passes: int,
        num_minibatches: int,
    ) -> None:
        self._model, self._episodes, self._horizon = model, episodes, horizon
        self._num_passes, self._num_minibatches = num_passes, num_minibatches
        self._sums_V = np.zeros(episodes.num, dtype=np.float32)  # of discounted rewards
        self.remarks = episodes.remarks

    def collect(self, num_samples: int) -> Iterator[Batch]:
        """Take as many steps, then yield minibatches of them."""
        with suitable_threads(self._model):  # also while the optimizer steps on them
            yield from self._minibatches(num_samples)

    def _minibatches(self, num_samples: int) -> Iterator[Batch]:
        return minibatches(self._play(num_samples), self._num_passes, self._num_minibatches)

    def example(self) -> Batch:
        """A few steps, to try the loss on."""
        experience = self._play(NUM_EXAMPLES)
        return Batch(experience, len(experience.advantages_N))

    def _play(self, num_samples: int) -> Experience:
        """The steps that count."""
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
        if model.scaled.is_normalised:  # last, since the policy has acted by the old scale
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
        """What the networks read before the first `num_acting` environments step."""
        return scaled_V

    def _last_inputs(self, scaled_K: Tensor, before: Iterator[Tensor]) -> Tensor:
        """What they read at the end of episodes, after these inputs."""
        return scaled_K

    def _scaled(self, observations_V: np.ndarray[Any, Any]) -> Tensor:
        like = next(self._model.parameters())
        scaled_V: Tensor = self._model.scaled(_tensor(observations_V.copy(), like))
        return scaled_V

    def _scale_rewards(self, segment: Segment) -> None:
        """Divide rewards by the deviation of their discounted sums, so that losses are alike."""
        returns = self._model.returns
        if returns.is_normalised:
            sums_TV = discounted_sums(segment, self._sums_V, self._horizon.gamma)
            returns.update(_tensor(sums_TV.reshape(-1), returns.mean))
            segment.rewards_TV /= float(returns.variance.sqrt()) + 1e-8

    def _add_what_was_cut(self, segment: Segment) -> None:
        """Add an estimate of what would have followed, where only a limit has ended an episode."""
        if not (cut := segment.cut_episodes):
            return
        last_K = self._scaled(np.stack([each.last_observation for each in cut]))
        before = (segment.observations[each.step][each.environment] for each in cut)
        last_K = self._last_inputs(last_K, before)
        for each, value in zip(cut, self._model.values(last_K).tolist(), strict=True):
            segment.rewards_TV[each.step, each.environment] += self._horizon.gamma * value

    def state(self) -> dict[str, Any]:
        """The episodes under way."""
        return {**self._episodes.state(), "sums": torch.from_numpy(self._sums_V.copy())}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on from what `state` returned."""
        self._episodes.restore(state)
        if "sums" in state and len(state["sums"]) == len(self._sums_V):
            self._sums_V = state["sums"].numpy().copy()

    def restart(self) -> None:
        """Go on with new episodes."""
        self._episodes.restore({})
        self._sums_V[:] = 0.0


def _tensor(values: np.ndarray[Any, Any], like: Tensor) -> Tensor:
    return torch.from_numpy(values).to(like.device)
