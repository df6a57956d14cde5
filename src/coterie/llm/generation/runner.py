"""The interfaces that let the same runners compute a whole model or a shard of one.

Shape suffixes: T tokens of a chunk or batch, W the width of the hidden state, and N the rows of the
output. A shard returns one row for each token. A whole model takes no hidden state, and returns the
logits of each chunk's `logit_rows`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from coterie.llm.generation.cache_layout import CacheLayout
from coterie.llm.generation.scheduler import Batch, Chunk


class ModelPart(Protocol):
    """A whole model or some of its blocks, which are called through the model's own code."""

    model: Any
    device: torch.device
    context_tokens: int

    @property
    def modules(self) -> Sequence[nn.Module]:
        """The outermost modules that the part computes."""

    @property
    def dtype(self) -> torch.dtype:
        """The precision in which the part computes."""

    def forward(
        self, chunk: Chunk, hidden_1TW: Tensor | None, cache: Any, **options: Any
    ) -> tuple[Tensor, Any]:
        """Continue one sequence, and return the output and the cache, which is None at first."""

    def forward_packed(
        self, chunks: Sequence[Chunk], hidden_1TW: Tensor | None, **options: Any
    ) -> Tensor:
        """Compute chunks as one row, without a cache of the model's own."""

    def example_input(self, tokens: Sequence[int]) -> Tensor | None:
        """Return a hidden state for a test, whose rows depend only on their tokens."""


class Runner(Protocol):
    """Holds the caches of a model or shard, and computes the scheduler's batches."""

    layout: CacheLayout

    def run(self, batch: Batch, hidden_1TW: Tensor | None = None) -> Tensor:
        """Compute a batch, and return an output of the shape (1, N, width)."""

    def clear(self) -> None:
        """Free all caches."""


def example_pass(
    part: ModelPart, start: int, num_tokens: int, cache: Any = None, **options: Any
) -> Any:
    """Compute some arbitrary tokens of a sequence, and return its cache."""
    tokens = tuple(3 + position % 7 for position in range(start, start + num_tokens))
    chunk = Chunk(0, start, tokens, needs_logits=True)
    return part.forward(chunk, part.example_input(tokens), cache, **options)[1]


def all_modules(part: ModelPart) -> list[nn.Module]:
    """Return each module that a part computes, at any depth."""
    return [*nn.ModuleList(part.modules).modules()][1:]


def positions_of(chunks: Sequence[Chunk]) -> list[int]:
    """Return the position of each token of some chunks in its own sequence."""
    return [chunk.start + index for chunk in chunks for index in range(len(chunk.tokens))]
