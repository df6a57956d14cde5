"""The KV caches of the packed path, which are allocated ahead so that a token copies nothing."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from coterie.llm.generation.scheduler import Allocate, Change, Chunk, Release

SLACK_TOKENS = 64  # A window's cache has this much more room, so that it is rarely moved.


class Held(NamedTuple):
    """Keys and values of the shape (layers, 1, key and value heads, tokens, head size)."""

    tensor: Tensor
    first: int  # the position of the tensor's first token

    def between(self, start: int, end: int) -> Tensor:
        """Return a view of the tokens from one position up to another."""
        return self.tensor[..., start - self.first : end - self.first, :]


class KvCaches:
    """The cache of each sequence for layers of one shape, which the empty tensor `like` has."""

    def __init__(self, layers: Sequence[int], like: Tensor, window: int | None) -> None:
        self.layers = layers
        self.window = window
        self._like = like
        self._held: dict[int, Held] = {}
        self._snapshots: dict[int, dict[int, Held]] = {}

    def apply(self, changes: Sequence[Change]) -> None:
        """Allocate, copy and free caches as the scheduler has decided."""
        for change in changes:
            key = change.id
            if isinstance(change, Release):
                self._held.pop(key, None)
                self._snapshots.pop(key, None)
            elif isinstance(change, Allocate):
                snapshot = self._snapshots.get(change.source, {}).get(change.num_copied)
                source = snapshot or self._held.get(change.source)
                self._held[key] = self._copy(source, change.num_copied, change.capacity)
            elif self.window is not None:
                old = self._snapshots.get(key, {})
                self._snapshots[key] = {
                    n: old.get(n) or self._copy(self._held[key], n, n, slack=0)
                    for n in change.positions
                }

    def room_for(self, chunk: Chunk) -> Held:
        """Return the cache of a chunk's sequence, after moving its window on if necessary."""
        held = self._held[chunk.id]
        size = len(chunk.tokens)
        if self.window is not None:
            room = held.tensor.shape[-2]
            slack = max(size, SLACK_TOKENS)
            if chunk.start + size > held.first + room or room > self.window + slack:
                held = self._held[chunk.id] = self._copy(held, chunk.start, None, slack)
        return held

    def clear(self) -> None:
        """Free all caches."""
        self._held.clear()
        self._snapshots.clear()

    def first_visible(self, position: int) -> int:
        """Return the position of the first token that the token at `position` attends to."""
        return 0 if self.window is None else max(0, position + 1 - self.window)

    def _empty(self, room: int) -> Tensor:
        *leading, num_heads, _, head_size = self._like.shape
        if self._like.is_cpu:
            return self._like.new_empty((*leading, num_heads, room, head_size))
        # A GPU copies many sequences with one kernel only if their tokens are contiguous.
        return self._like.new_empty((*leading, room, num_heads, head_size)).transpose(2, 3)

    def _copy(
        self, source: Held | None, end: int, capacity: int | None, slack: int = SLACK_TOKENS
    ) -> Held:
        """Return a new cache with those of the first `end` tokens that later tokens can see."""
        first = self.first_visible(end)
        limits = (capacity, None if self.window is None else self.window + slack)
        held = Held(self._empty(min(each for each in limits if each is not None)), first)
        if end:
            assert source is not None
            held.between(first, end).copy_(source.between(first, end))
        return held
