"""The default optimizer of the reinforcement learning algorithms."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from coterie.machine.dependencies.torch_internals import defer_compiler


class Adam(torch.optim.Adam):
    """`torch.optim.Adam` with `fused=True`, which is the fastest variant for small networks.

    It does not import torch's compiler, which would take longer than training on CartPole.

    Args:
        params: The parameters to optimize.
        lr: The learning rate.
        betas: The decay rates of the first and second moment estimates.
        eps: The term added to the denominator for numerical stability.
        weight_decay: The L2 penalty.

    >>> weight = torch.nn.Parameter(torch.zeros(1))
    >>> weight.grad = torch.ones(1)
    >>> Adam([weight], lr=0.5).step()
    >>> weight.data
    tensor([-0.5000])
    """

    def __init__(
        self,
        params: Iterable[Tensor],
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.0,
    ) -> None:
        defer_compiler()
        super().__init__(params, lr, betas, eps, weight_decay, fused=True)
