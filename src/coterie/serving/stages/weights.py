"""Reads a model's weights in parts, so that no machine has to hold them all."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

import safetensors.torch
from torch import Tensor, nn

from coterie.serving.build_model import fitting_weights
from coterie.serving.load import read_stored
from coterie.serving.source import Source

PART_BYTES = 4 << 20  # Parts are small, because requests queue behind them on the link.


@dataclass(frozen=True)
class MappedWeights:
    """Memory-mapped tensors, which stay readable after a run deletes their file."""

    version: str
    tensors: Mapping[str, Tensor]

    @classmethod
    def open(cls, source: Source, step: str, module: nn.Module) -> MappedWeights:
        """Map a source's weights, or raise `CheckpointError` if they do not fit `module`."""
        stored, weights = read_stored(source, step)
        fitting = fitting_weights(module, weights)
        own = module.state_dict().items()
        return cls(stored.version, {name: fitting[name].to(like.dtype) for name, like in own})

    def parts(self, names: Iterable[str]) -> Iterator[bytes]:
        """Yield the named tensors in safetensors format, grouping the small ones."""
        part: dict[str, Tensor] = {}
        for name in names:
            part[name] = self.tensors[name].clone()  # safetensors refuses shared memory
            if sum(each.nbytes for each in part.values()) >= PART_BYTES:
                yield safetensors.torch.save(part)
                part = {}
        if part:
            yield safetensors.torch.save(part)
