"""The values of a model that guests share, as one flat vector, and their personal values.

Shape suffixes: N shared values, which are the trainable parameters followed by the running
statistics of normalisation layers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cached_property

import numpy as np
import torch
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import foreach_copy_
from coterie.types import Layout

VARIANCE = "running_var"
STATISTICS = ("running_mean", "running_var")


@dataclass(frozen=True)
class SharedLayout:
    """The positions of the parameters and statistics in the shared vector."""

    whole: Layout
    num_parameters: int  # the parameters come first

    @cached_property
    def size(self) -> int:
        """The length N of the vector."""
        return self.whole.size

    @cached_property
    def digest(self) -> str:
        """A hash that is equal for models that can exchange vectors."""
        return self.whole.digest

    @cached_property
    def parameters(self) -> Layout:
        """The layout of the parameters alone."""
        num = sum(part.stop <= self.num_parameters for _, part in self.whole.slices())
        return Layout(self.whole.names[:num], self.whole.shapes[:num])

    @cached_property
    def variances(self) -> list[slice]:
        """The slices of the running variances, which must not become negative."""
        return [part for name, part in self.whole.slices() if name.endswith(VARIANCE)]


class SharedValues:
    """Reads and writes the shared and the personal values of a model.

    >>> values = SharedValues(nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1)), personal=["1.*"])
    >>> values.read(), values.layout.num_parameters, list(values.read_personal())
    (tensor([1., 1., 0., 0., 0., 0., 1., 1.]), 4, ['1.weight', '1.bias'])
    """

    def __init__(self, model: nn.Module, personal: Sequence[str] = ()) -> None:
        named: dict[str, Tensor] = {n: p for n, p in model.named_parameters() if p.requires_grad}
        for name, buffer in model.named_buffers():
            if name.endswith(STATISTICS) and model.get_submodule(name.rpartition(".")[0]).training:
                named[name] = buffer
        for pattern in personal:
            Layout.of_parameters([*named.items()]).select(pattern)  # raises if nothing matches
        self._personal = {
            n: v.detach() for n, v in named.items() if any(fnmatchcase(n, p) for p in personal)
        }
        shared = [(name, values) for name, values in named.items() if name not in self._personal]
        self.parameters = [values for _, values in shared if values.requires_grad]
        if not self.parameters or any(values.is_complex() for values in self.parameters):
            raise JobError(
                "The model has only personal parameters, or has complex ones. Narrow "
                "`federation.personal`, or store complex parameters as pairs of real numbers."
            )
        num_parameters = sum(values.numel() for values in self.parameters)
        self.layout = SharedLayout(Layout.of_parameters(shared), num_parameters)
        self._shared = [values.detach() for _, values in shared]
        self._flat_N = self._shared[0].new_empty(self.layout.size, dtype=torch.float32)
        self._views = [*self.layout.whole.views(self._flat_N).values()]

    def read(self) -> Tensor:
        """Return a copy of the shared values on the CPU."""
        foreach_copy_(self._views, self._shared)
        return self._flat_N.to("cpu", copy=True)

    def load(self, values_N: Tensor) -> None:
        """Copy a vector into the model's shared values."""
        self._flat_N.copy_(values_N)
        foreach_copy_(self._shared, self._views)

    def like_parameters(self, values_N: Tensor) -> list[Tensor]:
        """Split a vector into tensors with the shapes and devices of the shared parameters."""
        parts = values_N[: self.layout.num_parameters]
        pairs = zip(
            torch.split(parts, [p.numel() for p in self.parameters]), self.parameters, strict=True
        )
        return [part.view_as(parameter).to(parameter) for part, parameter in pairs]

    def read_personal(self) -> dict[str, Tensor]:
        """Return copies of the personal values on the CPU."""
        return {name: values.to("cpu", copy=True) for name, values in self._personal.items()}

    def load_personal(self, personal: Mapping[str, Tensor]) -> None:
        """Copy personal values into the model."""
        for name, values in self._personal.items():
            values.copy_(personal[name])


def to_bytes(values_N: Tensor) -> bytes:
    """Serialise a vector as little-endian float32."""
    return values_N.numpy().astype("<f4", copy=False).tobytes()


def from_bytes(data: bytes) -> Tensor:
    """Read a vector of little-endian float32 values.

    >>> from_bytes(to_bytes(torch.ones(2)))
    tensor([1., 1.])
    """
    return torch.from_numpy(np.frombuffer(data, "<f4").astype(np.float32))
