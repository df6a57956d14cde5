"""Decides which tokens the model computes next, and which KV caches it keeps.

Each batch holds one token of every request that is decoding, and is then filled with chunks of
prompts. Half of that room belongs to the oldest prompt, and shorter ones go first in the other
half, so a long prompt neither blocks a short one nor starves.

Every sequence has its own cache, which grows in blocks. The cache of a finished sequence stays
until its memory is needed, and a new sequence starts from a copy of the longest prefix that any
cache holds.

Recurrent and sliding-window layers overwrite their state, so their caches can return only to the
prefixes at which a snapshot was taken.

A chunk may end with drafted tokens. They count as computed only once the sequence has gained the
same tokens. Otherwise its next chunk starts before them, which makes the runner drop them.

The scheduler never sees a tensor. A `Batch` is plain data that tells a runner all it has to do.
"""

from __future__ import annotations

import math
from bisect import insort
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from coterie.llm.generation.cache_layout import CacheBudget, CacheLayout

# If prefixes were reused token by token, a client could find out the prompts of others from the
# response time, by guessing one token after the other.
PREFIX_BLOCK_TOKENS = 16
# In the next turn, a chat template may rewrite the response and this many tokens before it.
REWRITTEN_TOKENS = 32
SNAPSHOT_INTERVAL_TOKENS = 64
# A response keeps two snapshots, because the template may also trim the text before the newer one.
RESPONSE_SNAPSHOTS = 2
MAX_SCORED_TOKENS = 128  # of one batch, because the logits of each can take a megabyte
MAX_COMPARED = 256  # the waiting sequences among which the shortest is chosen

_ARRIVAL = attrgetter("id")


@dataclass(eq=False)
class Sequence:
    """The tokens of a prompt and its response so far, and the state of their cache."""

    id: int  # grows in the order of arrival
    tokens: list[int]
    num_computed: int = 0  # the leading tokens whose keys and values are in the cache
    num_reused: int = 0  # those of them that were copied from another cache
    capacity: int = 0  # the tokens that the cache has room for
    is_private: bool = False  # If so, its prompt is read in one call, and no prefix is shared.
    adapter: str = ""  # Only sequences with the same adapter compute the same keys and values.
    num_targets: int = 0  # the tokens after the first whose log-probabilities are still needed
    num_prompt: int = field(init=False)
    snapshots: tuple[int, ...] = ()  # the lengths of the prefixes that the cache can return to
    stops: tuple[int, ...] = ()  # the positions in the prompt at which to take a snapshot
    draft: tuple[int, ...] = ()  # the unverified tokens that the cache has after `num_computed`
    may_draft: bool = True
    num_uncached: int | None = None  # while it waits; estimated once, because that is costly

    def __post_init__(self) -> None:
        self.num_prompt = len(self.tokens)

    @property
    def num_pending(self) -> int:
        """The number of tokens to compute before the next one can be sampled."""
        return len(self.tokens) - self.num_computed

    def retry_without_drafts(self) -> None:
        """Have the last token computed again, and allow no more drafts."""
        if self.draft:
            self.num_computed -= 1
        self.draft = ()
        self.may_draft = False


class Allocate(NamedTuple):
    """Give a sequence a new cache, which starts with `num_copied` tokens of the cache `source`."""

    id: int
    capacity: int
    source: int
    num_copied: int


class Release(NamedTuple):
    """Free the cache of a sequence."""

    id: int


class Snapshots(NamedTuple):
    """Keep only these snapshots of a cache. A new one is taken of the cache as it is now."""

    id: int
    positions: tuple[int, ...]


Change = Allocate | Release | Snapshots


class Chunk(NamedTuple):
    """Consecutive tokens of one sequence, the first of which is at the position `start`."""

    id: int
    start: int
    tokens: tuple[int, ...]
    needs_logits: bool  # true if the chunk includes the sequence's last token
    targets: tuple[int, ...] = ()  # the prompt's next token for each leading token that is scored
    num_drafted: int = 0  # the tokens at the end that are only guesses

    @property
    def draft(self) -> tuple[int, ...]:
        return self.tokens[len(self.tokens) - self.num_drafted :]

    @property
    def known_end(self) -> int:
        """The position after the last token that is not drafted."""
        return self.start + len(self.tokens) - self.num_drafted

    @property
    def logit_rows(self) -> list[int]:
        """The indices of the tokens whose logits are needed."""
        size = len(self.tokens)
        num_sampled = self.needs_logits + self.num_drafted
        return [*range(len(self.targets)), *range(size - num_sampled, size)]

    def with_draft(self, draft: tuple[int, ...]) -> Chunk:
        """Append drafted tokens to a chunk that ends with its sequence's last token."""
        return self._replace(tokens=self.tokens + draft, num_drafted=len(draft))


def logit_rows(chunks: Iterable[Chunk]) -> list[int]:
    """Return the indices of the tokens whose logits are needed, if the chunks form one row.

    >>> logit_rows([Chunk(0, 0, (5, 6), False), Chunk(1, 0, (7, 8, 9), True, targets=(8, 9))])
    [2, 3, 4]
    """
    rows: list[int] = []
    start = 0
    for chunk in chunks:
        rows += (start + row for row in chunk.logit_rows)
        start += len(chunk.tokens)
    return rows


class Batch(NamedTuple):
    """Changes to the caches, to be made in order, and then the chunks of one forward pass."""

    changes: tuple[Change, ...]
    chunks: tuple[Chunk, ...]


@dataclass
class Scheduler:
    """Schedules sequences, none of which may be longer than `cache_tokens`."""

    cache_tokens: int
    max_running: int = 32
    max_batch_tokens: int = 256
    block_tokens: int = 128
    # One for each runner that computes the batches. A cache that is being copied is not counted.
    # By default, all caches together have room for `cache_tokens`.
    budgets: tuple[CacheBudget, ...] = ()
    has_one_client: bool = False  # If so, prefixes are reused token by token, and none overtakes.

    waiting: deque[Sequence] = field(default_factory=deque, init=False)
    running: list[Sequence] = field(default_factory=list, init=False)  # the oldest first
    finished: list[Sequence] = field(
        default_factory=list, init=False
    )  # the least recently used first
    _changes: list[Change] = field(default_factory=list, init=False)

    def __post_init__(self) -> None:
        self.budgets = self.budgets or (CacheBudget(CacheLayout(), self.cache_tokens),)
        layouts = [budget.layout for budget in self.budgets]
        self._splits_prompts = all(each.splits_prompts for each in layouts)
        limits = [each.rewind_tokens for each in layouts if each.rewind_tokens is not None]
        self._rewind_tokens = min(limits, default=None)

    def add(self, sequence: Sequence) -> None:
        """Put a sequence into the queue."""
        sequence.num_uncached = None
        insort(self.waiting, sequence, key=_ARRIVAL)

    def schedule(self, num_in_flight: int = 1) -> Batch:
        """Return the next batch, which is empty if every sequence awaits its sampled token.

        The sequences are spread over `num_in_flight` batches, which must be computed in order. Call
        `advance` before the next call.
        """
        for sequence in self.running:
            self._keep_accepted(sequence)
        self._grow_caches()
        while len(self.running) < self.max_running and (admitted := self._next_to_start()):
            self.waiting.remove(admitted)
            self._start(admitted)
        if not (chunks := self._choose_chunks()):
            return Batch((), ())
        max_chunks = math.ceil(len(self.running) / num_in_flight)
        # A prompt that continues would also displace the shorter ones from the next batch.
        if all(chunk.needs_logits for chunk in chunks[:max_chunks]):
            chunks = chunks[:max_chunks]
        batch = Batch(tuple(self._changes), chunks)
        self._changes.clear()
        return batch

    def advance(self, batch: Batch) -> None:
        """Count a batch as computed. The caller appends the tokens that it samples."""
        chunks = {chunk.id: chunk for chunk in batch.chunks}
        for sequence in self.running:
            if chunk := chunks.get(sequence.id):
                sequence.num_computed, sequence.draft = chunk.known_end, chunk.draft
                self._take_snapshot_if_due(sequence)

    def draft_room(self, sequence: Sequence, limit: int) -> int:
        """Return how many tokens can be drafted after a running sequence, up to `limit`.

        A draft needs no additional cache, and never passes the position of a snapshot.
        """
        length = len(sequence.tokens)
        room = min(limit, sequence.capacity - length)
        if self._rewind_tokens is not None:
            room = min(room, -length % SNAPSHOT_INTERVAL_TOKENS)
        can_rewind = all(layout.can_draft(length + room) for layout, _ in self.budgets)
        return room if can_rewind and sequence.may_draft and not sequence.is_private else 0

    def remove(self, sequence: Sequence, keeps_cache: bool = True) -> None:
        """Remove a finished or cancelled sequence, and keep its cache for later prompts."""
        if sequence in self.waiting:
            self.waiting.remove(sequence)
            return
        self._keep_accepted(sequence)
        self.running.remove(sequence)
        if keeps_cache and self._shares(sequence) and sequence.num_computed >= PREFIX_BLOCK_TOKENS:
            self.finished.append(sequence)
        else:
            self._release(sequence)
        if len(self.finished) > self.max_running:
            self._release(self.finished.pop(0))

    def _keep_accepted(self, sequence: Sequence) -> None:
        """Count the drafted tokens that the sequence has gained as computed."""
        if not (sequence.draft and sequence.num_pending):
            return
        gained = sequence.tokens[sequence.num_computed : -1]  # The last token needs its logits.
        for drafted, token in zip(sequence.draft, gained, strict=False):
            if drafted != token:
                break
            sequence.num_computed += 1
            self._take_snapshot_if_due(sequence)
        sequence.draft = ()

    def _grow_caches(self) -> None:
        """Make room for each sequence's newest token, preempting the youngest if necessary."""
        for sequence in list(self.running):
            capacity = self._capacity_for(sequence)
            if not 0 < sequence.capacity < capacity:
                continue
            sequence.capacity = capacity
            while not self._make_room():
                self._preempt(self.running.pop())
            if sequence.capacity:
                self._allocate(sequence, sequence, sequence.num_computed)

    def _preempt(self, sequence: Sequence) -> None:
        """Free a sequence's cache. It is computed again when there is room."""
        self._release(sequence)
        self.add(sequence)

    def _next_to_start(self) -> Sequence | None:
        """Return the oldest waiting sequence, or the shortest while older ones hold that up."""
        if not self.waiting:
            return None
        first = self.waiting[0]
        older = [each for each in self.running if each.id < first.id]
        if not self._fill_batch(older) and self._has_room(first, older):
            # Nothing overtakes it any more, so those that already have will make room.
            return first if self._has_room(first, self.running) else None
        if self.has_one_client:
            return None
        unread = [each for each in self.running if each.num_pending > 1]
        candidates = [
            each
            for each in islice(self.waiting, MAX_COMPARED)
            if not any(self._will_copy(each, other) for other in unread)
        ]
        if not candidates:
            return None
        shortest = min(candidates, key=self._num_uncached)
        ahead = [e for e in self.running if e.num_pending <= self._num_uncached(shortest)]
        can_start = not self._fill_batch(ahead) and self._has_room(shortest, self.running)
        return shortest if can_start else None

    def _fill_batch(self, sequences: list[Sequence]) -> bool:
        return sum(each.num_pending for each in sequences) >= self.max_batch_tokens

    def _has_room(self, sequence: Sequence, others: list[Sequence]) -> bool:
        capacities = [self._capacity_for(sequence), *(each.capacity for each in others)]
        return all(sum(map(layout.num_bytes, capacities)) <= room for layout, room in self.budgets)

    def _will_copy(self, sequence: Sequence, other: Sequence) -> bool:
        """Check whether another prompt is about to compute a whole batch of this one's tokens."""
        part = slice(other.num_computed, other.num_computed + self.max_batch_tokens)
        return len(sequence.tokens) >= part.stop and sequence.tokens[part] == other.tokens[part]

    def _num_uncached(self, sequence: Sequence) -> int:
        if sequence.num_uncached is None:
            sequence.num_uncached = len(sequence.tokens) - self.longest_prefix(sequence)[1]
        return sequence.num_uncached

    def _start(self, sequence: Sequence) -> None:
        """Give a sequence its cache, with the longest prefix that has been computed already."""
        source, sequence.num_reused = self.longest_prefix(sequence)
        sequence.capacity = self._capacity_for(sequence)
        sequence.snapshots = ()
        sequence.stops = self._plan_stops(sequence)
        is_finished = source in self.finished
        if is_finished:
            self.finished.remove(source)  # It must not be evicted before it has been copied.
        insort(self.running, sequence, key=_ARRIVAL)
        self._make_room(spared=source)
        self._allocate(sequence, source, sequence.num_reused)
        if is_finished:
            # The next turn of a chat contains the previous one, whose cache is then useless.
            if source.num_computed - _shared_length(sequence, source) < PREFIX_BLOCK_TOKENS:
                self._release(source)
            else:
                self.finished.append(source)
        self._make_room()
        self._take_snapshot_if_due(sequence)

    def longest_prefix(self, sequence: Sequence) -> tuple[Sequence, int]:
        """Return the sequence whose cache has the longest prefix of this one, and its length."""
        best = sequence
        num_best = 0
        for other in self._sources(sequence):
            num_shared = _shared_length(sequence, other, self.has_one_client)
            if self._rewind_tokens is not None and other.num_computed > self._rewind_tokens:
                num_shared = max((n for n in other.snapshots if n <= num_shared), default=0)
            if num_shared > num_best:
                best = other
                num_best = num_shared
        return best, num_best

    def _shares(self, sequence: Sequence) -> bool:
        return self._splits_prompts and not sequence.is_private

    def _sources(self, sequence: Sequence) -> list[Sequence]:
        can_skip = self._shares(sequence) and not sequence.num_targets  # A cache has no logits.
        others = (*self.running, *self.finished) if can_skip else ()
        return [each for each in others if self._shares(each) and each.adapter == sequence.adapter]

    def _plan_stops(self, sequence: Sequence) -> tuple[int, ...]:
        """Choose snapshots shortly before the prompt's end, and where it leaves another prompt."""
        if self._rewind_tokens is None or not self._shares(sequence):
            return ()
        num_blocks = (sequence.num_prompt - REWRITTEN_TOKENS) // PREFIX_BLOCK_TOKENS
        stops = {max(num_blocks * PREFIX_BLOCK_TOKENS, sequence.num_reused)}
        fork = max((_shared_length(sequence, each) for each in self._sources(sequence)), default=0)
        if fork - sequence.num_reused >= SNAPSHOT_INTERVAL_TOKENS:  # such as a system prompt
            stops.add(min(fork, *stops))
        return tuple(sorted(stops - {0}))

    def _take_snapshot_if_due(self, sequence: Sequence) -> None:
        """Take a snapshot, unless only running sequences could make room for it."""
        if self._rewind_tokens is None or not self._shares(sequence):
            return
        position = sequence.num_computed
        before = sequence.snapshots
        is_regular = position > sequence.num_prompt and position % SNAPSHOT_INTERVAL_TOKENS == 0
        if not (is_regular or position in sequence.stops):
            return
        planned = [each for each in (*before, position) if each in sequence.stops]
        regular = [each for each in (*before, position) if each not in sequence.stops]
        sequence.snapshots = (*planned, *regular[-RESPONSE_SNAPSHOTS:])
        if self._fit(self.running) and self._make_room():
            self._changes.append(Snapshots(sequence.id, sequence.snapshots))
        else:
            sequence.snapshots = before

    def _choose_chunks(self) -> tuple[Chunk, ...]:
        """Take one token from each sequence that is decoding, and fill the batch with prompts."""
        chunks: list[Chunk] = []
        max_scored = MAX_SCORED_TOKENS
        for sequence, share in self._divide_batch().items():
            start, num_pending = sequence.num_computed, sequence.num_pending
            limits = [stop - start for stop in sequence.stops if stop > start]
            if start < sequence.num_targets:
                limits.append(max_scored)
            size = min([share, *limits]) if self._shares(sequence) else num_pending
            if size <= 0:
                continue
            tokens = tuple(sequence.tokens[start : start + size])
            targets = sequence.tokens[start + 1 : min(start + size, sequence.num_targets) + 1]
            chunks.append(Chunk(sequence.id, start, tokens, size == num_pending, tuple(targets)))
            max_scored = max_scored - len(targets)
        return tuple(chunks)

    def _divide_batch(self) -> dict[Sequence, int]:
        """Return the most tokens that each sequence may compute, with the prompts last."""
        decoding = [each for each in self.running if each.num_pending == 1]
        shares = dict.fromkeys(decoding[: self.max_batch_tokens], 1)
        prompts = [each for each in self.running if each.num_pending > 1]
        shares |= dict.fromkeys(prompts, 0)
        room = max(0, self.max_batch_tokens - len(decoding))
        for oldest in prompts[:1]:
            shares[oldest] = min(oldest.num_pending, math.ceil(room / 2))
            room -= shares[oldest]
        for sequence in sorted(prompts, key=lambda each: each.num_pending):
            more = min(sequence.num_pending - shares[sequence], room)
            shares[sequence] += more
            room -= more
        return {sequence: share for sequence, share in shares.items() if share}

    def _capacity_for(self, sequence: Sequence) -> int:
        num_blocks = math.ceil(len(sequence.tokens) / self.block_tokens)
        return min(num_blocks * self.block_tokens, self.cache_tokens)

    def _fit(self, sequences: list[Sequence]) -> bool:
        return all(
            sum(layout.num_bytes(each.capacity, each.snapshots) for each in sequences) <= room
            for layout, room in self.budgets
        )

    def _make_room(self, spared: Sequence | None = None) -> bool:
        """Evict finished caches and then snapshots until all fit, and return whether they do."""
        holders = [each for each in self.running if each.snapshots and each is not spared]
        while not self._fit([*self.running, *self.finished]):
            if self.finished:
                self._release(self.finished.pop(0))
            elif holders:
                holders[-1].snapshots = ()
                self._changes.append(Snapshots(holders.pop().id, ()))
            else:
                return False
        return True

    def _allocate(self, sequence: Sequence, source: Sequence, num_copied: int) -> None:
        sequence.num_computed = num_copied
        sequence.draft = ()
        self._changes.append(Allocate(sequence.id, sequence.capacity, source.id, num_copied))

    def _release(self, sequence: Sequence) -> None:
        sequence.capacity = 0
        sequence.num_computed = 0
        sequence.snapshots = ()
        sequence.draft = ()
        self._changes.append(Release(sequence.id))


def _shared_length(new: Sequence, cached: Sequence, is_exact: bool = False) -> int:
    """Return how many leading tokens of a sequence another has computed.

    Unless `is_exact`, only whole blocks count.

    >>> _shared_length(Sequence(0, [1] * 40), Sequence(1, [1] * 35 + [2] * 5, num_computed=40))
    32
    """
    length = 0
    # The last token is always computed, because its logits are needed.
    limit = min(cached.num_computed, len(new.tokens) - 1)
    while (end := length + PREFIX_BLOCK_TOKENS) <= limit:
        if new.tokens[length:end] != cached.tokens[length:end]:
            break
        length = end
    while is_exact and length < limit and new.tokens[length] == cached.tokens[length]:
        length += 1
    return length
