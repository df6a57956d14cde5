"""The weights of a model that no machine holds whole: they are read in parts."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

import safetensors.torch
from torch import Tensor, nn

from coterie.serving.build_model import fitting_weights
from coterie.serving.load import read_stored
from coterie.serving.source import Source

PART_BYTES = 4 << 20  # requests wait behind a part on the link


@dataclass(frozen=True)
class MappedWeights:
    """Tensors that are mapped from their file: they stay readable when a run deletes it."""

    version: str
    tensors: Mapping[str, Tensor]

    @classmethod
    def open(cls, source: Source, step: str, module: nn.Module) -> MappedWeights:
        """Those of a source as it is now; CheckpointError if they are another model's."""
        stored, weights = read_stored(source, step)
        fitting = fitting_weights(module, weights)
        own = module.state_dict().items()
        return cls(stored.version, {name: fitting[name].to(like.dtype) for name, like in own})

    def parts(self, names: Iterable[str]) -> Iterator[bytes]:
        """Some of the tensors as safetensors, small ones together."""
        part: dict[str, Tensor] = {}
        for name in names:
            part[name] = self.tensors[name].clone()  # safetensors refuses shared memory
            if sum(each.nbytes for each in part.values()) >= PART_BYTES:
                yield safetensors.torch.save(part)
                part = {}
        if part:
            yield safetensors.torch.save(part)
