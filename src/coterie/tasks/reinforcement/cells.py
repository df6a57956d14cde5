"""A common interface for recurrent modules with any kind of hidden state.

Legend: B observations, S state size, T steps.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from coterie.errors import JobError, quoted
from coterie.machine.dependencies.signatures import signature_of
from coterie.machine.dependencies.torch_modules import eval_mode

STATE_NAMES = ("state", "hidden", "hx")


def is_recurrent(module: nn.Module) -> bool:
    """Return whether a module's `forward` takes a hidden state.

    >>> is_recurrent(nn.LSTM(2, 3)), is_recurrent(nn.Linear(2, 3))
    (True, False)
    """
    if isinstance(module, torch.jit.ScriptModule):  # has no signature
        return False
    return any(name in STATE_NAMES for name in signature_of(module.forward).parameters)


class Cell(nn.Module):
    """Runs one step of `module(observations, state) -> (features, state)` on flattened states.

    The module's own state may be a tensor or a tuple of tensors. Episodes start with a zero state.

    >>> cell = Cell(nn.LSTM(4, 5, num_layers=2), observation_shape=(4,))
    >>> cell.num_features, cell.state_size
    (5, 20)
    """

    def __init__(self, module: nn.Module, observation_shape: tuple[int, ...]) -> None:
        super().__init__()
        self.module = module
        try:
            with eval_mode(module):
                features, two = self._step(torch.zeros(2, *observation_shape), None)
                _, three = self._step(torch.zeros(3, *observation_shape), None)
            _, self.num_features = features.shape
            self._batch_dims = list(map(_batch_dim, _parts(two), _parts(three)))
        except Exception as error:  # raised by the user's model
            raise JobError(
                f"The recurrent model failed on observations of shape {(2, *observation_shape)} "
                f"with the state None: {quoted(error)}. Its `forward` must return one row of "
                "features for each observation, and the next state."
            ) from error
        self._is_single = isinstance(two, Tensor)
        self._shapes = [part.shape[1:] for part in self._batch_first(two)]
        self.state_size = sum(shape.numel() for shape in self._shapes)

    def forward(self, observations_B: Tensor, states_BS: Tensor) -> tuple[Tensor, Tensor]:
        """Return the features and the next states."""
        columns = torch.split(states_BS, [shape.numel() for shape in self._shapes], dim=1)
        parts = tuple(
            column.reshape(-1, *shape).movedim(0, dim).contiguous()
            for column, shape, dim in zip(columns, self._shapes, self._batch_dims, strict=True)
        )
        features_B, state = self._step(observations_B, parts[0] if self._is_single else parts)
        rows = [part.reshape(part.shape[0], -1) for part in self._batch_first(state)]
        return features_B, torch.cat(rows, dim=1)

    def after(self, observations_BT: Tensor) -> Tensor:
        """Run whole sequences from a zero state, and return the features of the last step."""
        states_BS = observations_BT.new_zeros(observations_BT.shape[0], self.state_size)
        for observations_B in observations_BT.unbind(1):
            features_B, states_BS = self.forward(observations_B, states_BS)
        return features_B

    def _batch_first(self, state: Any) -> list[Tensor]:
        return [p.movedim(dim, 0) for p, dim in zip(_parts(state), self._batch_dims, strict=True)]

    def _step(self, observations_B: Tensor, state: Any) -> tuple[Tensor, Any]:
        if isinstance(self.module, nn.RNNCellBase):
            state = self.module(observations_B, state)
            return _parts(state)[0], state
        if isinstance(self.module, nn.RNNBase):
            time_dim = int(self.module.batch_first)
            outputs, state = self.module(observations_B.unsqueeze(time_dim), state)
            return outputs.squeeze(time_dim), state
        features_B, state = self.module(observations_B, state)
        return features_B, state


class OverFrames(nn.Module):
    """Runs a recurrent module over a stack of recent observations, oldest first.

    Off-policy algorithms need this, because stored hidden states would come from outdated networks.
    """

    def __init__(self, module: nn.Module, stack_shape: tuple[int, ...]) -> None:
        super().__init__()
        if len(stack_shape) < 2:
            raise JobError(
                "With this algorithm, a recurrent model needs a stack of observations, but their "
                f"shape is {stack_shape}. Wrap the environment in "
                "`gymnasium.wrappers.FrameStackObservation`, or use `ppo`, which keeps the hidden "
                "state itself."
            )
        self.cell = Cell(module, stack_shape[1:])

    def forward(self, observations_BT: Tensor) -> Tensor:
        return self.cell.after(observations_BT)


def _parts(state: Any) -> tuple[Tensor, ...]:
    return (state,) if isinstance(state, Tensor) else tuple(state)


def _batch_dim(for_two: Tensor, for_three: Tensor) -> int:
    return list(zip(for_two.shape, for_three.shape, strict=True)).index((2, 3))
