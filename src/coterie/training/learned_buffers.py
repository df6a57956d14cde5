"""What a model learns outside of its parameters, such as codebooks and batch statistics.

Legend: B buffers, L those that training changes, N their values as one vector.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from coterie.machine.torch_internals import foreach_norm


class LearnedBuffers:
    """The floating-point buffers of a model, and which of them training changes."""

    def __init__(self, model: nn.Module) -> None:
        self._places = [
            (module, name)
            for module in model.modules()
            for name, buffer in module.named_buffers(recurse=False)
            if buffer.is_floating_point()
        ]
        self.learned: list[int] = []  # those that any member has changed in this group
        self.first_round = 0  # after which the group was formed
        self._norms_B: Tensor = torch.empty(0)

    def __len__(self) -> int:
        return len(self._places)

    def start_group(self, committed_round: int) -> None:
        """Members of a new group find out together which buffers change."""
        self.learned, self.first_round = [], committed_round
        self._norms_B = self._measure()

    def have_changed(self) -> Tensor:
        """Which buffers have changed since they were last equal, as ones and zeros."""
        return (self._measure() != self._norms_B).double()

    def weighted(self, weight: float) -> Tensor:
        """For each learned buffer its weight, then all values times these.

        Buffers that did not change, or are not finite, weigh nothing. In float64, so that the mean
        of equal float32 values is exactly this value.
        """
        norms_B = self._measure()
        weights_B = weight * ((norms_B != self._norms_B) & norms_B.isfinite()).double()
        weights_L = weights_B[self.learned]
        buffers = [self._tensor(index) for index in self.learned]
        values_N = torch.cat([buffer.detach().reshape(-1).double() for buffer in buffers]).cpu()
        weights_N = weights_L.repeat_interleave(torch.tensor([b.numel() for b in buffers]))
        return torch.cat([weights_L, torch.where(weights_N > 0, weights_N * values_N, 0.0)])

    def load_means(self, total: Tensor) -> None:
        """Set the learned buffers to the means of all members; `total` is the sum of `weighted`."""
        num, buffers = len(self.learned), [self._tensor(index) for index in self.learned]
        parts = torch.split(total[num:], [buffer.numel() for buffer in buffers])
        for buffer, weight, sum_N in zip(buffers, total[:num].tolist(), parts, strict=True):
            if weight > 0:
                with torch.no_grad():
                    buffer.copy_((sum_N / weight).view(buffer.shape))
        self._norms_B = self._measure()

    def _tensor(self, index: int) -> Tensor:
        module, name = self._places[index]
        buffer: Tensor = getattr(module, name)  # by name, since a model may replace it
        return buffer

    def _measure(self) -> Tensor:
        """A number for each buffer that changes with it."""
        if not self._places:
            return torch.empty(0)
        buffers = [self._tensor(index).detach() for index in range(len(self))]
        return torch.stack(foreach_norm(buffers, 2, torch.float64)).cpu()
