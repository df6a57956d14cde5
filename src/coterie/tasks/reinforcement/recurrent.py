"""A policy and its estimate that remember the episode so far.

An input is a row of a scaled observation and the states of both networks before it, so single steps
are treated like those of any other policy. Gradients flow through sequences of such rows.

Legend: B inputs or sequences, L steps of a sequence, S numbers of a state, K episodes.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from coterie.tasks.environments import Spaces
from coterie.tasks.reinforcement.actor_critic import POLICY_GAIN, ActorCritic
from coterie.tasks.reinforcement.cells import Cell
from coterie.tasks.reinforcement.masks import best_allowed
from coterie.tasks.reinforcement.networks import ModelSource, head
from coterie.tasks.samples import built, device_of


class Sequences(NamedTuple):
    """Consecutive inputs; episodes may begin within a sequence."""

    inputs_BL: Tensor
    is_first_BL: Tensor  # of its episode
    is_valid_BL: Tensor  # only these steps have outputs


class RecurrentNetwork(nn.Module):
    """A recurrent module and a last layer; its state is the `position`-th one in an input."""

    def __init__(
        self, source: ModelSource, spaces: Spaces, num_outputs: int, gain: float, position: int
    ) -> None:
        super().__init__()
        self._shape, self._size = spaces.observation_shape, math.prod(spaces.observation_shape)
        self.cell = Cell(built("model", source), self._shape)
        self.head = head(self.cell.num_features, num_outputs, gain)
        start = self._size + position * self.cell.state_size
        self._state_columns = slice(start, start + self.cell.state_size)

    def step(self, inputs_B: Tensor, states_BS: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Features and next states; from the states in the inputs, unless others are given."""
        states_BS = inputs_B[:, self._state_columns] if states_BS is None else states_BS
        return self.cell.forward(inputs_B[:, : self._size].reshape(-1, *self._shape), states_BS)

    def forward(self, given: Tensor | Sequences) -> Tensor:
        """A row of outputs for each input, or for each valid step of sequences."""
        features = self.step(given)[0] if isinstance(given, Tensor) else self._unroll(given)
        outputs: Tensor = self.head(features)
        return outputs

    def _unroll(self, given: Sequences) -> Tensor:
        features, states_BS = [], given.inputs_BL[:, 0, self._state_columns]
        for step, inputs_B in enumerate(given.inputs_BL.unbind(1)):
            kept_BS = states_BS.masked_fill(given.is_first_BL[:, step, None], 0.0)
            features_B, states_BS = self.step(inputs_B, kept_BS)
            features.append(features_B)
        return torch.stack(features, dim=1)[given.is_valid_BL]


class RecurrentActorCritic(ActorCritic):
    """Two recurrent networks that share nothing but the scale of observations.

    >>> model = RecurrentActorCritic(Spaces((4,), num_actions=2), nn.GRU(4, 8))
    >>> model(torch.zeros(3, 7, 4)).shape  # three episodes of seven observations so far
    torch.Size([3, 2])
    """

    policy: RecurrentNetwork
    value: RecurrentNetwork

    def _networks(
        self, spaces: Spaces, source: ModelSource | None, width: int
    ) -> tuple[nn.Module, nn.Module]:
        assert source is not None
        num_outputs = spaces.num_actions or spaces.action_size
        policy = RecurrentNetwork(source, spaces, num_outputs, POLICY_GAIN, position=0)
        return policy, RecurrentNetwork(source, spaces, 1, gain=1.0, position=1)

    def forward(self, observations_BL: Tensor) -> Tensor:
        """The policy's outputs after all observations of episodes so far."""
        outputs: Tensor = self.policy.head(self.policy.cell.after(self.scaled(observations_BL)))
        return outputs

    def next_states(self, inputs_B: Tensor) -> Tensor:
        """Of both networks, side by side."""
        return torch.cat([self.policy.step(inputs_B)[1], self.value.step(inputs_B)[1]], dim=1)


class RecurrentPolicy:
    """The preferred actions in some episodes, step after step."""

    def __init__(self, model: RecurrentActorCritic) -> None:
        self._model, self._device = model, device_of(model)
        self._states_KS: Tensor | None = None

    def __call__(self, observations_K: Tensor, action_mask: Tensor | None = None) -> Tensor:
        """An action for the next observation of each episode."""
        network, scaled_K = self._model.policy, self._model.scaled(observations_K.to(self._device))
        if self._states_KS is None:
            self._states_KS = scaled_K.new_zeros(len(scaled_K), network.cell.state_size)
        features_K, self._states_KS = network.cell(scaled_K, self._states_KS)
        outputs: Tensor = network.head(features_K)
        return best_allowed(outputs, action_mask) if self._model.is_discrete else outputs

    def end_episodes(self, has_ended_K: NDArray[np.bool_], is_left_K: NDArray[np.bool_]) -> None:
        """Forget episodes that have ended; only the environments that are left play on."""
        assert self._states_KS is not None
        self._states_KS[torch.from_numpy(has_ended_K)] = 0.0
        self._states_KS = self._states_KS[torch.from_numpy(is_left_K)]
