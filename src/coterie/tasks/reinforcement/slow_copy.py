"""A copy of a network that follows it slowly: a steady target for its estimates."""

from __future__ import annotations

import copy

import torch
from torch import Tensor, nn

from coterie.machine.torch_internals import foreach_lerp_


class SlowCopy(nn.Module):
    """Starts equal to a network, and moves towards it when asked to.

    >>> network = nn.Linear(1, 1)
    >>> target = SlowCopy(network)
    >>> _ = nn.init.constant_(network.bias, target.network.bias.item() + 1.0)
    >>> target.follow(network, rate=0.25)
    >>> round((network.bias - target.network.bias).item(), 2)
    0.75
    """

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = copy.deepcopy(network).requires_grad_(False)
        self._has_buffers = bool(list(network.buffers()))  # looking for them takes long

    @torch.no_grad()
    def follow(self, network: nn.Module, rate: float) -> None:
        """Move each parameter by this part of the way; buffers are copied."""
        own, other = list[Tensor](self.network.parameters()), list[Tensor](network.parameters())
        foreach_lerp_(own, other, rate)
        if not self._has_buffers:
            return
        for buffer, value in zip(self.network.buffers(), network.buffers(), strict=True):
            buffer.copy_(value)
