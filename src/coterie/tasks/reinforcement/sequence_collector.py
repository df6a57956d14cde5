"""Plays segments with a recurrent policy, and learns from sequences of their steps.

Legend: T steps, V environments, N = T·V samples, B sequences, L their steps, S numbers of a state.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, cast

import torch
from torch import Tensor

from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.tasks.reinforcement.recurrent import RecurrentActorCritic, Sequences
from coterie.tasks.reinforcement.segment_collector import MIN_MINIBATCH, SegmentCollector
from coterie.tasks.reinforcement.segments import Experience, Horizon
from coterie.tasks.samples import device_of
from coterie.types import Batch


class SequenceCollector(SegmentCollector):
    """States last for whole episodes; gradients go back `length` steps at most."""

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
        self._length, size = length, 2 * model.policy.cell.state_size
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
        is_first_TV[0] = False  # the states of these inputs are right as they are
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
        """The steps of each environment in pieces; the last ones are filled with zeros."""
        values_TV = torch.unflatten(
            values_N.to(self._states_VS.device), 0, (-1, self._episodes.num)
        )
        length = min(self._length, len(values_TV))
        filling = values_TV.new_zeros(-len(values_TV) % length, *values_TV.shape[1:])
        values_VT = torch.cat([values_TV, filling]).transpose(0, 1)
        return values_VT.reshape(-1, length, *values_N.shape[1:])

    def state(self) -> dict[str, Any]:
        """The episodes under way, and what the networks remember of them."""
        return {**super().state(), "states": self._states_VS.clone()}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on from what `state` returned."""
        super().restore(state)
        if state["states"].shape == self._states_VS.shape:
            self._states_VS.copy_(state["states"])
