"""The state that a model learns outside its parameters, such as codebooks and batch statistics.

Shape suffixes: B buffers, L those that training changes, N their values as one vector.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from coterie.machine.compute.host_copies import all_to_host, copy_from_host
from coterie.machine.compute.torch_device import has_float64
from coterie.machine.dependencies.torch_internals import foreach_norm


class LearnedBuffers:
    """The floating-point buffers of a model, and which of them training changes."""

    def __init__(self, model: nn.Module) -> None:
        self._places = [
            (module, name)
            for module in model.modules()
            for name, buffer in module.named_buffers(recurse=False)
            if buffer.is_floating_point()
        ]
        self.learned: list[int] = []  # those that any agent has changed in this group
        self.first_round = 0  # the last round before the group was formed
        self._norms_B: Tensor = torch.empty(0)

    def __len__(self) -> int:
        return len(self._places)

    def start_group(self, committed_round: int) -> None:
        """Forget which buffers change, because a new group determines that together."""
        self.learned = []
        self.first_round = committed_round
        self._norms_B = self._measure()

    def have_changed(self) -> Tensor:
        """Return 1 for each buffer that has changed since it was last averaged, and 0 otherwise."""
        return self._differ(self._measure()).cpu().double()

    def weighted(self, weight: float) -> Tensor:
        """Return the weight of each learned buffer, followed by all values times their weights.

        A buffer that is unchanged or not finite has a weight of 0. The vector is float64, so the
        mean of equal float32 values is exactly that value.
        """
        norms_B = self._measure()
        buffers = [self._tensor(index).detach() for index in self.learned]
        counts_B = (self._differ(norms_B) & norms_B.isfinite()).to(buffers[0].dtype)
        counts_B, *buffers = all_to_host([counts_B, *buffers])
        weights_L = weight * counts_B[self.learned].double()
        values_N = torch.cat([buffer.reshape(-1).double() for buffer in buffers])
        weights_N = weights_L.repeat_interleave(torch.tensor([b.numel() for b in buffers]))
        return torch.cat([weights_L, torch.where(weights_N > 0, weights_N * values_N, 0.0)])

    def load_means(self, total: Tensor) -> None:
        """Set the learned buffers to their means, given the sum of all `weighted` vectors."""
        num = len(self.learned)
        buffers = [self._tensor(index) for index in self.learned]
        parts = torch.split(total[num:], [buffer.numel() for buffer in buffers])
        for buffer, weight, sum_N in zip(buffers, total[:num].tolist(), parts, strict=True):
            if weight > 0:
                copy_from_host(buffer, (sum_N / weight).view(buffer.shape).to(buffer.dtype))
        self._norms_B = self._measure()

    def _differ(self, norms_B: Tensor) -> Tensor:
        return norms_B != self._norms_B.to(norms_B.device)  # A script may have moved its model.

    def _tensor(self, index: int) -> Tensor:
        module, name = self._places[index]
        buffer: Tensor = getattr(module, name)  # by name, since a model may replace it
        return buffer

    def _measure(self) -> Tensor:
        return norms_of([self._tensor(index).detach() for index in range(len(self))])


def norms_of(buffers: list[Tensor]) -> Tensor:
    """Return the norm of each floating-point buffer, which reveals whether it has changed."""
    if not buffers:
        return torch.empty(0)
    if not has_float64(buffers[0].device):
        buffers = all_to_host(buffers)
    return torch.stack(foreach_norm(buffers, 2, torch.float64))
