"""The general path, which calls the model once for each sequence, with the model's own cache."""

from __future__ import annotations

import contextvars
import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from coterie.llm.generation.cache_layout import CacheLayout
from coterie.llm.generation.lockstep import Forward, Lockstep, intercepting
from coterie.llm.generation.runner import ModelPart
from coterie.llm.generation.scheduler import Batch, Chunk
from coterie.llm.generation.sequence_caches import SequenceCaches

_CONTINUES = contextvars.ContextVar("continues", default=False)  # whether a lane has a state


class LockstepRunner:
    """Runs batches on any model that has a cache.

    Args:
        part: The model or shard.
        layout: The description of its caches.
        lockstep: Joins the sequences' calls of tokenwise modules.
        forgetful: The recurrent modules that can continue their state only token by token.
    """

    def __init__(
        self,
        part: ModelPart,
        layout: CacheLayout,
        lockstep: Lockstep,
        forgetful: Sequence[nn.Module] = (),
    ) -> None:
        self._part = part
        self.layout = layout
        self._lockstep = lockstep
        self._forgetful = forgetful
        self._caches = SequenceCaches()

    def run(self, batch: Batch, hidden_1TW: Tensor | None = None) -> Tensor:
        """Compute a batch, and return an output of the shape (1, rows, width)."""
        self._caches.apply(batch.changes)
        sizes = [len(chunk.tokens) for chunk in batch.chunks]
        inputs = [None] * len(sizes) if hidden_1TW is None else torch.split(hidden_1TW, sizes, 1)
        pairs = zip(batch.chunks, inputs, strict=True)
        with intercepting(self._forgetful, self._token_by_token):
            outputs = self._lockstep.map(
                [functools.partial(self._compute, *each) for each in pairs]
            )
        return torch.cat(outputs, 1)

    def clear(self) -> None:
        """Free all caches."""
        self._caches = SequenceCaches()

    def _compute(self, chunk: Chunk, hidden_1TW: Tensor | None) -> Tensor:
        cache = self._caches.get(chunk.id, chunk.start)
        previous = _CONTINUES.set(chunk.start > 0)
        try:
            output, cache = self._part.forward(chunk, hidden_1TW, cache)
        finally:
            _CONTINUES.reset(previous)
        self._caches.put(chunk.id, cache, chunk.start + len(chunk.tokens))
        return output

    def _token_by_token(self, _: nn.Module, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        """Give each token a lane, so that the module's linear layers still read whole chunks."""
        if not _CONTINUES.get():
            return forward(*args, **kwargs)
        hidden_1TH, *others = args or [kwargs.pop("hidden_states")]
        rows = torch.split(hidden_1TH, 1, 1)
        calls = [functools.partial(forward, row, *others, **kwargs) for row in rows]
        return torch.cat(self._lockstep.map(calls), 1)
