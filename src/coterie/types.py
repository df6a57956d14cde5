"""Shared types of training: the layout of the flat parameter vector, messages and batches.

Shape suffixes: N parameters, M agents, B samples of a batch. torch is imported for its types only:
transforms never create a vector from nothing, so the coordinator parses and prices a strategy
without loading torch.
"""

from __future__ import annotations

import fnmatch
import hashlib
import json
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

from coterie.errors import JobError

if TYPE_CHECKING:
    import torch
    from torch import Tensor, nn

BYTES_PER_VALUE = 4  # vectors travel as float32


@dataclass(frozen=True)
class Layout:
    """The position and shape of each trainable parameter in the flat vector.

    >>> layout = Layout(("trunk.weight", "head.bias"), ((2, 3), (4,)))
    >>> layout.size, layout.select("head.*").names
    (10, ('head.bias',))
    """

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]

    @classmethod
    def of(cls, model: nn.Module) -> Layout:
        """Return the layout of a model's trainable parameters, in their order."""
        return cls.of_parameters([(n, p) for n, p in model.named_parameters() if p.requires_grad])

    @classmethod
    def of_parameters(cls, named: Sequence[tuple[str, Tensor]]) -> Layout:
        """Return the layout of named parameters. Complex ones get a last dimension of size 2."""
        if not named:
            raise JobError(
                "The model has no trainable parameters. Set requires_grad on at least one."
            )
        shapes = (tuple(p.shape) + (2,) * p.is_complex() for _, p in named)
        return cls(tuple(name for name, _ in named), tuple(shapes))

    @cached_property
    def size(self) -> int:
        """The length N of the flat vector."""
        return sum(math.prod(shape) for shape in self.shapes)

    @property
    def digest(self) -> str:
        """A short hash of the layout. Models with equal digests can exchange vectors."""
        return hashlib.sha256(json.dumps([self.names, self.shapes]).encode()).hexdigest()[:16]

    def difference(self, other: Layout) -> str:
        """Describe the first differing parameter as the end of a message, or return "".

        >>> Layout(("w", "b"), ((2,), (4,))).difference(Layout(("w", "b"), ((2,), (3,))))
        ': b is (4,), elsewhere (3,)'
        """
        mine, theirs = (dict(zip(k.names, k.shapes, strict=True)) for k in (self, other))
        for name in [*mine, *theirs]:
            if mine.get(name) != theirs.get(name):
                return f": {name} is {mine.get(name, 'missing')}, elsewhere " + str(
                    theirs.get(name, "missing")
                )
        return ""

    def slices(self) -> Iterator[tuple[str, slice]]:
        """Yield each parameter's name and its slice of the flat vector."""
        start = 0
        for name, shape in zip(self.names, self.shapes, strict=True):
            stop = start + math.prod(shape)
            yield name, slice(start, stop)
            start = stop

    def views(self, vector_N: Tensor) -> dict[str, Tensor]:
        """Return a view of the flat vector for each parameter, in the parameter's shape."""
        if vector_N.numel() != self.size:
            raise JobError(
                f"The vector has {vector_N.numel()} values, but the model has {self.size}."
            )
        shapes = dict(zip(self.names, self.shapes, strict=True))
        return {name: vector_N[part].view(shapes[name]) for name, part in self.slices()}

    def select(self, pattern: str) -> Layout:
        """Return the layout of the parameters that match a shell pattern such as `trunk.*`."""
        kept = [i for i, name in enumerate(self.names) if fnmatch.fnmatchcase(name, pattern)]
        if not kept:
            raise JobError(
                f"The pattern {pattern!r} matches no parameter. The parameters are "
                f"{', '.join(self.names)}."
            )
        return Layout(tuple(self.names[i] for i in kept), tuple(self.shapes[i] for i in kept))


@dataclass(frozen=True)
class Message:
    """One agent's contribution to a synchronisation, weighted by its number of samples."""

    member: str
    payload: Tensor
    weight: float


@dataclass(frozen=True)
class StepContext:
    """The state of a round that transforms may depend on."""

    round: int = 0
    generator: torch.Generator | None = None  # this agent's own, for transforms that draw
    num_steps: int = 1  # optimizer steps in this agent's update
    mean_steps: float = 1.0  # their mean over agents, weighted like the updates
    num_members: int = 1  # agents that contribute an update
    staleness: int = 0  # updates the server applied since this agent read the global parameters


@dataclass(frozen=True)
class Batch:
    """A collated batch and its number of samples."""

    data: Any
    size: int
