"""The state that a model learns outside its parameters, such as codebooks and batch statistics.

Shape suffixes: L buffers that training changes, N their values as one vector.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn

from coterie.machine.compute.host_copies import all_to_host, copy_from_host
from coterie.training.checksums import checksums_by_key
from coterie.training.outliers import buffer_change

SIZE_MODULUS = 1_000_003  # This prime keeps a sum of squared sizes exact in float64.
MAX_KEPT_VALUES = 1 << 16  # A larger buffer is probably constant, unless it is known to change.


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
        self._sizes: list[int] = []  # of the learned buffers
        # A buffer is compared with its last mean, which is cheaper, or else with its checksum.
        self._means: dict[int, Tensor] = {}
        self._checksums: dict[int, bytes] = {}
        self._agreed: dict[int, Tensor] = {}  # the last values that were no outliers
        self._common_means: dict[int, Tensor] = {}  # this group's last ones, equal on all agents
        self.have_differed = False  # whether agents have changed a buffer in different ways
        self._sent: dict[int, Tensor] = {}  # this agent's values, until they have differed

    def __len__(self) -> int:
        return len(self._places)

    def start_group(self, committed_round: int) -> None:
        """Forget which buffers change, because a new group determines that together."""
        self.learned = []
        self.first_round = committed_round
        self._common_means = {}
        self._means = {}
        self._checksums = checksums_by_key(self._tensors(range(len(self))))

    def describe_changes(self) -> Tensor:
        """Return whether each buffer has changed since it was last averaged, and its size."""
        self._checksums |= checksums_by_key(self._means)
        self._means = {}
        buffers = self._tensors(range(len(self)))
        rows = []
        for index, checksum in checksums_by_key(buffers).items():
            size = buffers[index].numel() % SIZE_MODULUS
            rows.append((checksum != self._checksums[index], size, size**2))
        return torch.tensor(rows, dtype=torch.float64).flatten()

    def choose_learned(self, total: Tensor, num_agents: int) -> None:
        """Choose the buffers to average, given the sum of all `describe_changes` vectors.

        A buffer whose size has a variance among the agents is a cache, and is left alone.
        """
        self.learned = [
            index
            for index, (num_changed, sizes, squares) in enumerate(total.view(-1, 3).long().tolist())
            if num_changed and sizes**2 == num_agents * squares
        ]
        self._sizes = [buffer.numel() for buffer in self._tensors(self.learned).values()]

    def keep(self) -> None:
        """Copy the buffers, as the values from which `change` measures."""
        kept = {
            index: buffer
            for index, buffer in self._tensors(range(len(self))).items()
            if buffer.numel() <= MAX_KEPT_VALUES or index in self._agreed
        }
        on_host = all_to_host([*kept.values()])
        self._agreed = {index: each.clone() for index, each in zip(kept, on_host, strict=True)}

    def restore(self) -> None:
        """Return to the values that were kept last."""
        for index, buffer in self._tensors(self._agreed).items():
            if buffer.shape == self._agreed[index].shape:
                copy_from_host(buffer, self._agreed[index])

    def change(self) -> float:
        """Return the buffers' largest relative change since the last `load_means` or `keep`."""
        buffers = self._tensors(self.learned or self._agreed)
        on_host = all_to_host([*buffers.values()])
        return self._change(self._agreed, dict(zip(buffers, on_host, strict=True)))

    def mean_change(self, total: Tensor) -> float:
        """Return how much `load_means` would change the buffers. All agents get the same result."""
        return self._change(self._common_means, self._means_of(total))

    def weighted(self, weight: float) -> Tensor:
        """Return the weight of each learned buffer, followed by all values times their weights.

        A buffer that is unchanged, resized or not finite has a weight of 0. The vector is float64,
        so the mean of equal float32 values is exactly that value.
        """
        on_host = all_to_host([*self._tensors(self.learned).values()])
        buffers = dict(zip(self.learned, on_host, strict=True))
        checksums = checksums_by_key({k: v for k, v in buffers.items() if k not in self._means})
        weights = []
        parts = []
        self._sent = {}
        for (index, buffer), size in zip(buffers.items(), self._sizes, strict=True):
            if index in checksums:
                has_changed = checksums[index] != self._checksums[index]
            else:
                has_changed = not buffer.equal(self._means[index])
            values = buffer.reshape(-1).double()
            counts = has_changed and len(values) == size and math.isfinite(values.sum())
            weights.append(weight if counts else 0.0)
            parts.append(values if counts else values.new_zeros(size))
            if counts and weight and not self.have_differed:
                self._sent[index] = values
        return torch.cat([torch.tensor(weights, dtype=torch.float64), weight * torch.cat(parts)])

    def load_means(self, total: Tensor) -> None:
        """Set the learned buffers to their means, given the sum of all `weighted` vectors."""
        means = self._means_of(total)
        self._common_means |= means
        for index, buffer in self._tensors(means).items():
            if buffer.numel() == len(mean_N := means[index]):
                if (own_N := self._sent.pop(index, None)) is not None:
                    self.have_differed |= not own_N.allclose(mean_N, 1e-4, 1e-6)
                self._means[index] = mean_N.view(buffer.shape).to(buffer.dtype)
                self._agreed[index] = self._means[index]
                copy_from_host(buffer, self._means[index])

    def _means_of(self, total: Tensor) -> dict[int, Tensor]:
        weights_L, *parts = torch.split(total, [len(self.learned), *self._sizes])
        sums = zip(self.learned, weights_L.tolist(), parts, strict=True)
        return {index: sum_N / weight for index, weight, sum_N in sums if weight > 0}

    def _change(self, old: Mapping[int, Tensor], new: Mapping[int, Tensor]) -> float:
        return buffer_change((self._places[k][0], old[k], new[k]) for k in new if k in old)

    def _tensors(self, indices: Iterable[int]) -> dict[int, Tensor]:
        return {index: current_buffer(*self._places[index]).detach() for index in indices}


def current_buffer(module: nn.Module, name: str) -> Tensor:
    """Look up a buffer, which the model may have replaced. Without dense values, it is empty."""
    buffer: Tensor | None = getattr(module, name, None)
    if buffer is None or buffer.is_meta or buffer.layout != torch.strided:
        return torch.empty(0)
    return buffer
