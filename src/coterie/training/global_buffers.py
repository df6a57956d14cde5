"""The buffers of the global model, while local steps keep changing those of an agent's model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from coterie.machine.compute.host_copies import all_from_host, all_to_host, copy_from_host
from coterie.training.checksums import checksums_by_key
from coterie.training.learned_buffers import current_buffer
from coterie.training.outliers import buffer_change

MAX_COUNTER_VALUES = 1 << 18  # Sending quantised weights or masks in every round would be slow.


def _is_exchanged(buffer: Tensor) -> bool:
    is_plain = buffer.layout == torch.strided and not (buffer.is_complex() or buffer.is_quantized)
    return is_plain and (buffer.is_floating_point() or buffer.numel() <= MAX_COUNTER_VALUES)


class GlobalBuffers:
    """Copies of a model's floating-point buffers and counters, in main memory and by index.

    A buffer whose shape has changed is left to `LocalState`.
    """

    def __init__(self, model: nn.Module) -> None:
        self._places = [
            (module, name)
            for module in model.modules()
            for name, buffer in module.named_buffers(recurse=False)
            if _is_exchanged(buffer)
        ]
        self.values = self._copy(list(range(len(self._places))))
        self._constant = self._checksums(list(self.values))  # of those that never changed

    def tensors(self) -> Iterator[Tensor]:
        """Yield the model's buffers that have global values."""
        for index, (module, name) in enumerate(self._places):
            if (buffer := current_buffer(module, name)).shape == self.values[index].shape:
                yield buffer

    def changed(self) -> dict[int, Tensor]:
        """Return copies of the model's buffers that differ from the global ones."""
        checksums = self._checksums(list(self._constant))
        self._constant = dict(checksums.items() & self._constant.items())
        local = self._copy([index for index in self.values if index not in self._constant])
        changed = {}
        for index, values in local.items():
            if values.shape == self.values[index].shape and not values.equal(self.values[index]):
                changed[index] = values
        return changed

    def change(self, local: Mapping[int, Tensor]) -> float:
        """Return by how much the result of `changed` differs from the global buffers."""
        return buffer_change((self._places[k][0], self.values[k], new) for k, new in local.items())

    def commit(self, agreed: Mapping[int, Tensor], sent: Mapping[int, Tensor]) -> None:
        """Adopt a round's buffers, and keep the model's changes since it copied `sent`."""
        pairs = []
        for index, now in self._copy(list(agreed)).items():
            before = sent.get(index, self.values[index])
            merged = self.values[index] = agreed[index]
            self._constant.pop(index, None)
            if now.shape != before.shape:
                continue
            if now.is_floating_point():
                lowest = torch.minimum(merged, now)  # A variance must not fall to zero or below.
                merged = merged + (now - before).nan_to_num(0.0, 0.0, 0.0)
                merged = torch.where(lowest >= 0, torch.maximum(merged, lowest), merged)
            elif not now.equal(before):
                merged = now
            pairs.append((self._tensor(index), merged))
        all_from_host(pairs)

    def load(self) -> dict[int, Tensor]:
        """Give the model the global buffers, and return the values that they have replaced."""
        local = self.changed()
        for index in local:
            copy_from_host(self._tensor(index), self.values[index])
        return local

    @contextmanager
    def loaded(self) -> Iterator[None]:
        """Give the model the global buffers temporarily."""
        local = self.load()
        try:
            yield
        finally:
            for index, values in local.items():
                if self._tensor(index).shape == values.shape:
                    copy_from_host(self._tensor(index), values)

    def _tensor(self, index: int) -> Tensor:
        return current_buffer(*self._places[index]).detach()

    def _copy(self, indices: list[int]) -> dict[int, Tensor]:
        on_host = all_to_host([self._tensor(index) for index in indices])
        return {index: each.clone() for index, each in zip(indices, on_host, strict=True)}

    def _checksums(self, indices: list[int]) -> dict[int, bytes]:
        return checksums_by_key({index: self._tensor(index) for index in indices})
