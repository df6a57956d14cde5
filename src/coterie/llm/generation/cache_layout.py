"""What the scheduler needs to know about a runner's caches, as plain data."""

from __future__ import annotations

import bisect
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

from coterie.llm.models.cache_size import CacheSize


@dataclass(frozen=True)
class CacheLayout:
    """The size of a runner's caches, and what can be done with them."""

    sizes: tuple[CacheSize, ...] = (CacheSize(token_values=1),)  # one for each layer
    value_bytes: int = 1
    splits_prompts: bool = True  # false if a prompt must be read in one call, and is never reused
    # A cache of more tokens than this has overwritten what it knew about its prefixes, and needs a
    # snapshot to return to one. None stands for a cache that overwrites nothing.
    rewind_tokens: int | None = None
    rewinds_last_chunk: bool = False  # true if even a longer cache can drop that chunk's tokens

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> CacheLayout:
        """Restore a layout from the result of `to_json`.

        >>> CacheLayout.from_json(CacheLayout().to_json()) == CacheLayout()
        True
        """
        return cls(**{**values, "sizes": tuple(CacheSize(**each) for each in values["sizes"])})

    def to_json(self) -> dict[str, Any]:
        """Return the layout as JSON values."""
        return asdict(self)

    def can_draft(self, num_tokens: int) -> bool:
        """Check whether a cache of this length can drop the rejected tokens at its end."""
        can_rewind = self.rewind_tokens is None or num_tokens <= self.rewind_tokens
        return self.splits_prompts and (can_rewind or self.rewinds_last_chunk)

    def num_bytes(self, capacity: int, snapshots: Iterable[int] = ()) -> int:
        """Return the size of a cache for `capacity` tokens, with snapshots at some positions."""
        kinds = self._kinds
        value_bytes = self.value_bytes
        return sum(n * size.num_bytes(capacity, value_bytes) for size, n in kinds) + sum(
            n * size.snapshot_bytes(each, value_bytes) for each in snapshots for size, n in kinds
        )

    def budget(self, num_tokens: int, num_states: int) -> CacheBudget:
        """Return room for some tokens in all, and for a number of sequences and snapshots."""
        fixed = replace(self, sizes=tuple(replace(each, token_values=0) for each in self.sizes))
        more_bytes = (num_states - 1) * fixed.num_bytes(num_tokens)
        return CacheBudget(self, self.num_bytes(num_tokens) + more_bytes)

    @cached_property
    def _kinds(self) -> list[tuple[CacheSize, int]]:
        return [*Counter(self.sizes).items()]


class CacheBudget(NamedTuple):
    """The memory that one runner has for all of its caches and snapshots."""

    layout: CacheLayout
    total_bytes: int

    def longest(self, limit: int) -> int:
        """Return the length of the longest sequence that fits, up to `limit`.

        >>> CacheBudget(CacheLayout(value_bytes=4), 100).longest(1000)
        25
        """
        return bisect.bisect(range(1, limit + 1), self.total_bytes, key=self.layout.num_bytes)
