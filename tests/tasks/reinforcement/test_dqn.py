"""DQN aims at what its target estimates, and learns."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn

import coterie
from coterie.tasks.reinforcement.dqn import QNetwork
from coterie.tasks.reinforcement.replay_task import Transitions
from coterie.types import Batch


class Fixed(nn.Module):
    """The same values for every observation."""

    def __init__(self, *values: float) -> None:
        super().__init__()
        self.values = nn.Parameter(torch.tensor(values))

    def forward(self, observations: Tensor) -> Tensor:
        return self.values.expand(len(observations), -1)


@pytest.mark.parametrize(("double", "promised"), [(True, 5.0), (False, 8.0)])
def test_dqn_aims_at_the_targets_estimate(double: bool, promised: float) -> None:
    network = QNetwork(Fixed(1.0, 2.0))  # prefers the second choice
    network.target.network.values.data = torch.tensor([8.0, 5.0])
    zeros = torch.zeros(2)
    data = Transitions(
        torch.zeros(2, 1), torch.tensor([0, 1]), torch.tensor([0.5, 0.5]), torch.zeros(2, 1),
        torch.tensor([1.0, 0.0]), torch.ones(2), zeros,
    )  # fmt: skip
    coterie.DQN("CartPole-v1", double=double, gamma=0.9).loss(network, Batch(data, 2))
    assert data.errors_N.tolist() == pytest.approx([1.0 - (0.5 + 0.9 * promised), 2.0 - 0.5])
