"""The feed-forward and recurrent actor-critic networks of PPO.

A recurrent network reads rows that hold a scaled observation followed by the hidden states of the
policy and value networks. Single steps can therefore be handled as for any other policy, while
gradients flow through sequences of such rows.

Legend: B observations or sequences, A action dimensions or discrete actions, L steps of a sequence,
S state size, K running episodes.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor, nn

from coterie.machine.dependencies.torch_modules import device_of
from coterie.tasks.datasets.samples import built
from coterie.tasks.environments import Spaces
from coterie.tasks.reinforcement.cells import Cell
from coterie.tasks.reinforcement.factors import choose, split_logits
from coterie.tasks.reinforcement.masks import masked
from coterie.tasks.reinforcement.networks import ModelSource, Scaled, feature_size, head, make_body

POLICY_GAIN = 0.01  # makes the initial policy nearly uniform
LOG_ROOT_TAU = 0.5 * math.log(2 * math.pi)


class ActorCritic(nn.Module):
    """Separate policy and value networks that share only the observation scaling.

    Discrete actions are sampled from a categorical distribution. Continuous actions are sampled
    from a Gaussian whose standard deviation does not depend on the observation.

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
        normalises_rewards: bool = False,
    ) -> None:
        super().__init__()
        self.is_discrete = spaces.is_discrete
        self.factors = spaces.factors
        self.is_sampled = False  # whether the trained policy samples its discrete actions
        self.scaled = Scaled(spaces, is_normalised)
        # The running statistics of returns, by which rewards are scaled.
        self.returns = Scaled(Spaces(()), is_normalised or normalises_rewards)
        if normalises_rewards:
            self.returns.register_load_state_dict_pre_hook(_keep_statistics)  # type: ignore[no-untyped-call]
        self.policy, self.value = self._networks(spaces, source, width)
        if spaces.action_size:
            self.log_deviation = nn.Parameter(torch.zeros(spaces.action_size))

    def _networks(
        self, spaces: Spaces, source: ModelSource | None, width: int
    ) -> tuple[nn.Module, nn.Module]:
        num_outputs = spaces.num_actions + spaces.action_size
        bodies = [make_body(source, spaces, width, nn.Tanh) for _ in range(2)]
        size = feature_size(bodies[0], spaces)
        policy = nn.Sequential(bodies[0], head(size, num_outputs, POLICY_GAIN))
        return policy, nn.Sequential(bodies[1], head(size, 1, gain=1.0))

    def forward(self, observations_B: Tensor) -> Tensor:
        """Return the logits of discrete actions, or the means of continuous ones."""
        outputs_BA: Tensor = self.policy(self.scaled(observations_B))
        return outputs_BA

    def values(self, scaled_B: Tensor) -> Tensor:
        """Estimate the state values of scaled observations."""
        values_B: Tensor = self.value(scaled_B)
        return values_B[:, 0]

    def greedy(self, observations_B: Tensor, action_mask: Tensor | None = None) -> Tensor:
        """Return the most probable allowed actions."""
        return self.decide(observations_B, action_mask, is_sampled=False)

    def decide(
        self, observations_B: Tensor, action_mask: Tensor | None, is_sampled: bool
    ) -> Tensor:
        """Return sampled or greedy discrete actions, and the means of continuous ones."""
        # `coterie.load` patches `forward`
        outputs_BA: Tensor = type(self).forward(self, observations_B)
        if not self.is_discrete:
            return outputs_BA
        return choose(outputs_BA, self.factors, action_mask, is_sampled)

    def draw(self, scaled_B: Tensor, masks_BA: Tensor | None = None) -> Tensor:
        """Sample actions for scaled observations."""
        if self.factors:
            actions = choose(self.policy(scaled_B), self.factors, masks_BA, is_sampled=True)
            if (means := actions[:, len(self.factors) :]).numel():
                means += self.log_deviation.exp() * torch.randn_like(means)
            return actions
        outputs_BA = masked(self.policy(scaled_B), masks_BA)
        if self.is_discrete:  # the Gumbel-max trick: faster than torch.multinomial
            return (outputs_BA - torch.empty_like(outputs_BA).exponential_().log_()).argmax(1)
        drawn_BA: Tensor = outputs_BA + self.log_deviation.exp() * torch.randn_like(outputs_BA)
        return drawn_BA

    def log_probabilities(
        self, scaled_B: Tensor, actions: Tensor, masks_BA: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Return the log-probabilities of the actions and the mean entropy of the policy."""
        if self.factors:
            return self._factored(self.policy(scaled_B), actions, masks_BA)
        outputs_BA = masked(self.policy(scaled_B), masks_BA)
        if self.is_discrete:
            logs_BA = F.log_softmax(outputs_BA, dim=1)
            entropy = -(logs_BA.exp() * logs_BA).sum(1).mean()
            return logs_BA.gather(1, actions[:, None])[:, 0], entropy
        return self._gaussian(outputs_BA, actions)

    def _factored(
        self, outputs_BA: Tensor, actions: Tensor, masks_BA: Tensor | None
    ) -> tuple[Tensor, Tensor]:
        num = len(self.factors)
        logs = split_logits(outputs_BA, self.factors, masks_BA).log_softmax(2)
        logs_B = logs.gather(2, actions[:, :num, None].long()).sum((1, 2))
        entropy = -(logs.exp() * logs).sum((1, 2)).mean()
        if actions.shape[1] == num:
            return logs_B, entropy
        continuous = self._gaussian(outputs_BA[:, sum(self.factors) :], actions[:, num:])
        return logs_B + continuous[0], entropy + continuous[1]

    def _gaussian(self, outputs_BA: Tensor, actions: Tensor) -> tuple[Tensor, Tensor]:
        logs_BA = -0.5 * ((actions - outputs_BA) / self.log_deviation.exp()).square()
        scale = self.log_deviation + LOG_ROOT_TAU
        return (logs_BA - scale).sum(1), (scale + 0.5).sum()


def _keep_statistics(module: Scaled, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    """Supply the statistics of returns, which weights from before `space_version` 5 may lack."""
    for name, values in module.named_buffers():
        state.setdefault(prefix + name, values)


class Sequences(NamedTuple):
    """Sequences of consecutive inputs. A new episode may start within a sequence."""

    inputs_BL: Tensor
    is_first_BL: Tensor  # whether a step starts an episode
    is_valid_BL: Tensor  # False for padding and failed steps


class RecurrentNetwork(nn.Module):
    """A recurrent module with a linear head. `position` selects its state in an input row."""

    def __init__(
        self, source: ModelSource, spaces: Spaces, num_outputs: int, gain: float, position: int
    ) -> None:
        super().__init__()
        self._shape = spaces.observation_shape
        self._size = math.prod(spaces.observation_shape)
        self.cell = Cell(built("model", source), self._shape)
        self.head = head(self.cell.num_features, num_outputs, gain)
        start = self._size + position * self.cell.state_size
        self._state_columns = slice(start, start + self.cell.state_size)

    def step(self, inputs_B: Tensor, states_BS: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Return the features and next states. The states default to those in the inputs."""
        states_BS = inputs_B[:, self._state_columns] if states_BS is None else states_BS
        return self.cell.forward(inputs_B[:, : self._size].reshape(-1, *self._shape), states_BS)

    def forward(self, given: Tensor | Sequences) -> Tensor:
        """Return one row of outputs for each input, or for each valid step of the sequences."""
        features = self.step(given)[0] if isinstance(given, Tensor) else self._unroll(given)
        outputs: Tensor = self.head(features)
        return outputs

    def _unroll(self, given: Sequences) -> Tensor:
        features = []
        states_BS = given.inputs_BL[:, 0, self._state_columns]
        for step, inputs_B in enumerate(given.inputs_BL.unbind(1)):
            kept_BS = states_BS.masked_fill(given.is_first_BL[:, step, None], 0.0)
            features_B, states_BS = self.step(inputs_B, kept_BS)
            features.append(features_B)
        return torch.stack(features, dim=1)[given.is_valid_BL]


class RecurrentActorCritic(ActorCritic):
    """Recurrent policy and value networks that share only the observation scaling.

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
        num_outputs = spaces.num_actions + spaces.action_size
        policy = RecurrentNetwork(source, spaces, num_outputs, POLICY_GAIN, position=0)
        return policy, RecurrentNetwork(source, spaces, 1, gain=1.0, position=1)

    def forward(self, observations_BL: Tensor) -> Tensor:
        """Return the policy's outputs after the last observation of each sequence."""
        outputs: Tensor = self.policy.head(self.policy.cell.after(self.scaled(observations_BL)))
        return outputs

    def next_states(self, inputs_B: Tensor) -> Tensor:
        """Return the concatenated next states of the policy and value networks."""
        return torch.cat([self.policy.step(inputs_B)[1], self.value.step(inputs_B)[1]], dim=1)


class RecurrentPolicy:
    """A policy that keeps a hidden state for each running episode."""

    def __init__(self, model: RecurrentActorCritic) -> None:
        self._model = model
        self._device = device_of(model)
        self._states_KS: Tensor | None = None

    def __call__(self, observations_K: Tensor, action_mask: Tensor | None = None) -> Tensor:
        network = self._model.policy
        scaled_K = self._model.scaled(observations_K.to(self._device))
        if self._states_KS is None:
            self._states_KS = scaled_K.new_zeros(len(scaled_K), network.cell.state_size)
        features_K, self._states_KS = network.cell(scaled_K, self._states_KS)
        outputs: Tensor = network.head(features_K)
        if not self._model.is_discrete:
            return outputs
        return choose(outputs, self._model.factors, action_mask, self._model.is_sampled)

    def end_episodes(self, has_ended_K: NDArray[np.bool_], is_left_K: NDArray[np.bool_]) -> None:
        assert self._states_KS is not None
        self._states_KS[torch.from_numpy(has_ended_K)] = 0.0
        self._states_KS = self._states_KS[torch.from_numpy(is_left_K)]
