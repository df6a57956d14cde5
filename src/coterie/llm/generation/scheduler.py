"""Decides which tokens the model computes next, and which KV caches it keeps.

Each batch holds one token of every request that is decoding, and is then filled with chunks of
prompts, so that a long prompt delays the other responses only briefly. Every sequence has its own
cache, which grows in blocks. The cache of a finished sequence stays until its memory is needed, and
a new sequence starts from a copy of the longest prefix that any cache holds.

The scheduler never sees a tensor. A `Batch` is plain data that tells a runner all it has to do.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

# If prefixes were reused token by token, a client could find out the prompts of others from the
# response time, by guessing one token after the other.
PREFIX_BLOCK_TOKENS = 16


@dataclass(eq=False)
class Sequence:
    """The tokens of a prompt and its response so far, and the state of their cache."""

    id: int
    tokens: list[int]
    num_computed: int = 0  # the leading tokens whose keys and values are in the cache
    num_reused: int = 0  # those of them that were copied from another cache
    capacity: int = 0  # the tokens that the cache has room for

    @property
    def num_pending(self) -> int:
        """The number of tokens to compute before the next one can be sampled."""
        return len(self.tokens) - self.num_computed


class Allocate(NamedTuple):
    """Give a sequence a new cache, which starts with `num_copied` tokens of the cache `source`."""

    id: int
    capacity: int
    source: int
    num_copied: int


class Release(NamedTuple):
    """Free the cache of a sequence."""

    id: int


class Chunk(NamedTuple):
    """Consecutive tokens of one sequence, the first of which is at the position `start`."""

    id: int
    start: int
    tokens: tuple[int, ...]
    needs_logits: bool  # true if the chunk ends with the sequence's last token


class Batch(NamedTuple):
    """Changes to the caches, to be made in order, and then the chunks of one forward pass."""

    changes: tuple[Allocate | Release, ...]
    chunks: tuple[Chunk, ...]


@dataclass
class Scheduler:
    """Schedules sequences in order of arrival. No sequence may be longer than `cache_tokens`."""

    cache_tokens: int  # the capacity of all caches together, apart from one that is being copied
    max_running: int = 32
    max_batch_tokens: int = 256
    block_tokens: int = 128
    splits_prompts: bool = True  # false for models that must read a prompt in one call

    waiting: deque[Sequence] = field(default_factory=deque, init=False)
    running: list[Sequence] = field(default_factory=list, init=False)  # the oldest first
    finished: list[Sequence] = field(
        default_factory=list, init=False
    )  # the least recently used first
    _changes: list[Allocate | Release] = field(default_factory=list, init=False)

    def add(self, sequence: Sequence) -> None:
        """Put a sequence at the end of the queue."""
        self.waiting.append(sequence)

    def schedule(self, num_in_flight: int = 1) -> Batch:
        """Return the next batch, which is empty if every sequence awaits its sampled token.

        The sequences are spread over `num_in_flight` batches, which must be computed in order. Call
        `advance` before the next call.
        """
        self._grow_caches()
        self._admit_waiting()
        max_chunks = math.ceil(len(self.running) / num_in_flight)
        if not (chunks := self._choose_chunks()[:max_chunks]):
            return Batch((), ())
        batch = Batch(tuple(self._changes), chunks)
        self._changes.clear()
        return batch

    def advance(self, batch: Batch) -> None:
        """Count a batch as computed. The caller appends the tokens that it samples."""
        ends = {chunk.id: chunk.start + len(chunk.tokens) for chunk in batch.chunks}
        for sequence in self.running:
            sequence.num_computed = ends.get(sequence.id, sequence.num_computed)

    def remove(self, sequence: Sequence, keeps_cache: bool = True) -> None:
        """Remove a finished or cancelled sequence, and keep its cache for later prompts."""
        if sequence in self.waiting:
            self.waiting.remove(sequence)
            return
        self.running.remove(sequence)
        if keeps_cache and self.splits_prompts and sequence.num_computed >= PREFIX_BLOCK_TOKENS:
            self.finished.append(sequence)
        else:
            self._release(sequence)
        if len(self.finished) > self.max_running:
            self._release(self.finished.pop(0))

    def _grow_caches(self) -> None:
        """Make room for each sequence's newest token, preempting the youngest if necessary."""
        for sequence in list(self.running):
            capacity = self._capacity_for(sequence)
            while 0 < sequence.capacity < capacity:
                if self._make_room(capacity - sequence.capacity):
                    self._allocate(sequence, sequence, sequence.num_computed)
                else:
                    self._preempt(self.running.pop())

    def _preempt(self, sequence: Sequence) -> None:
        """Free a sequence's cache. It is computed again when there is room."""
        self._release(sequence)
        self.waiting.appendleft(sequence)

    def _admit_waiting(self) -> None:
        """Start waiting sequences while the batch and the memory have room for them."""
        while self.waiting and len(self.running) < self.max_running:
            if sum(each.num_pending for each in self.running) >= self.max_batch_tokens:
                return
            sequence = self.waiting[0]
            capacity = self._capacity_for(sequence)
            if capacity + sum(each.capacity for each in self.running) > self.cache_tokens:
                return
            self._start(self.waiting.popleft())

    def _start(self, sequence: Sequence) -> None:
        """Give a sequence its cache, with the longest prefix that has been computed already."""
        source, num_shared = self.longest_prefix(sequence)
        is_finished = source in self.finished
        if is_finished:
            self.finished.remove(source)  # It must not be evicted before it has been copied.
        self._make_room(self._capacity_for(sequence))
        self._allocate(sequence, source, num_shared)
        sequence.num_reused = num_shared
        self.running.append(sequence)
        if is_finished:
            # The next turn of a chat contains the previous one, whose cache is then useless.
            is_contained = source.num_computed - num_shared < PREFIX_BLOCK_TOKENS
            if not is_contained and self._make_room(source.capacity):
                self.finished.append(source)
            else:
                self._release(source)

    def longest_prefix(self, sequence: Sequence) -> tuple[Sequence, int]:
        """Return the sequence whose cache has the longest prefix of this one, and its length."""
        best, num_best = sequence, 0
        for other in (*self.running, *self.finished) if self.splits_prompts else ():
            # The last token is always computed, because its logits are needed.
            limit = min(other.num_computed, len(sequence.tokens) - 1)
            num_shared = _shared_length(sequence.tokens, other.tokens, limit)
            if num_shared > num_best:
                best, num_best = other, num_shared
        return best, num_best

    def _choose_chunks(self) -> tuple[Chunk, ...]:
        """Take one token from each sequence that is decoding, and fill the batch with prompts."""
        chunks: list[Chunk] = []
        budget = self.max_batch_tokens
        pending = [each for each in self.running if each.num_pending]
        for sequence in sorted(pending, key=lambda each: each.num_pending > 1):
            if budget <= 0:
                break
            start, num_pending = sequence.num_computed, sequence.num_pending
            size = min(num_pending, budget) if self.splits_prompts else num_pending
            tokens = tuple(sequence.tokens[start : start + size])
            chunks.append(Chunk(sequence.id, start, tokens, needs_logits=size == num_pending))
            budget -= size
        return tuple(chunks)

    def _capacity_for(self, sequence: Sequence) -> int:
        num_blocks = math.ceil(len(sequence.tokens) / self.block_tokens)
        return min(num_blocks * self.block_tokens, self.cache_tokens)

    def _make_room(self, num_tokens: int) -> bool:
        """Evict finished caches until `num_tokens` more fit, and return whether they do."""
        free = self.cache_tokens - sum(each.capacity for each in (*self.running, *self.finished))
        while free < num_tokens and self.finished:
            free += self.finished[0].capacity
            self._release(self.finished.pop(0))
        return free >= num_tokens

    def _allocate(self, sequence: Sequence, source: Sequence, num_copied: int) -> None:
        sequence.capacity, sequence.num_computed = self._capacity_for(sequence), num_copied
        self._changes.append(Allocate(sequence.id, sequence.capacity, source.id, num_copied))

    def _release(self, sequence: Sequence) -> None:
        sequence.capacity = sequence.num_computed = 0
        self._changes.append(Release(sequence.id))


def _shared_length(first: list[int], second: list[int], limit: int) -> int:
    """Return the length of the common prefix, in whole blocks and up to `limit`.

    >>> _shared_length([1] * 40, [1] * 35 + [2] * 5, limit=39)
    32
    """
    length = 0
    while (end := length + PREFIX_BLOCK_TOKENS) <= limit:
        if first[length:end] != second[length:end]:
            break
        length = end
    return length
