"""Keeps a transformers cache for each sequence, with the snapshots that let it be reused."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from coterie.llm.generation.scheduler import Allocate, Change, Release
from coterie.llm.models.cache_size import cache_layers, is_standard, tensors_in, window_of

APPENDED = ("keys", "values", "indexer_keys", "indexer_position_ids")  # in full attention layers


@dataclass(frozen=True)
class _Prefix:
    """Stands in a snapshot for a tensor that later tokens only extend."""

    shape: tuple[int, ...]


class SequenceCaches:
    """The cache of each sequence, which is None until the model has made one."""

    def __init__(self) -> None:
        self._caches: dict[int, Any] = {}
        self._lengths: dict[int, int] = {}
        self._snapshots: dict[int, dict[int, Any]] = {}

    def get(self, key: int, num_tokens: int) -> Any:
        """Return the cache of a sequence, without any rejected draft after `num_tokens`."""
        return _cropped(self._caches[key], self._lengths[key] - num_tokens)

    def put(self, key: int, cache: Any, num_tokens: int) -> None:
        """Store the cache that the model has returned."""
        self._caches[key] = cache
        self._lengths[key] = num_tokens

    def apply(self, changes: Sequence[Change]) -> None:
        """Copy and free caches as the scheduler has decided. They grow by themselves."""
        for change in changes:
            key = change.id
            if isinstance(change, Release):
                for each in (self._caches, self._lengths, self._snapshots):
                    each.pop(key, None)
            elif not isinstance(change, Allocate):
                kept = {n: s for n, s in self._snapshots[key].items() if n in change.positions}
                self._snapshots[key] = kept
                for position in set(change.positions) - kept.keys():
                    kept[position] = _snapshot(self._caches[key])
            elif change.source != key or not change.num_copied:
                self.put(key, self._prefix(change.source, change.num_copied), change.num_copied)
                self._snapshots[key] = {}

    def _prefix(self, source: int, num_tokens: int) -> Any:
        if not num_tokens:
            return None
        if (snapshot := self._snapshots[source].get(num_tokens)) is not None:
            return _restored(snapshot, self._caches[source])
        return _cropped(copy_of(self._caches[source]), self._lengths[source] - num_tokens)


def _cropped(cache: Any, num_removed: int) -> Any:
    for layer in cache_layers(cache) if num_removed else ():
        if getattr(layer, "keys", None) is not None:
            layer.crop(-num_removed)
    return cache


def rewind_tokens(cache: Any) -> int | None:
    """Return the greatest length at which a cache can still be cut, or None if it always can."""
    layers = cache_layers(cache)
    appended = {id(getattr(layer, name, None)) for layer in layers for name in APPENDED}
    is_known = bool(layers) and all(map(is_standard, (cache, *layers)))
    if not is_known or any(each.ndim and id(each) not in appended for each in tensors_in(cache)):
        return 0
    return min((window - 1 for window in map(window_of, layers) if window), default=None)


def copy_of(cache: Any, replaced: dict[int, Any] | None = None) -> Any:
    """Copy a cache. `replaced` maps the ids of some tensors to what takes their place."""
    # `deepcopy` alone would copy the whole storage of which a window is a view.
    replaced = replaced or {}
    clones = {id(each): each.clone() for each in tensors_in(cache) if id(each) not in replaced}
    return copy.deepcopy(cache, clones | replaced)


def _appended(cache: Any) -> Iterator[Tensor]:
    for layer in cache_layers(cache):
        if is_standard(layer) and window_of(layer) is None:
            yield from tensors_in([getattr(layer, name, None) for name in APPENDED])


def _snapshot(cache: Any) -> Any:
    return copy_of(cache, {id(each): _Prefix(tuple(each.shape)) for each in _appended(cache)})


def _restored(snapshot: Any, later: Any) -> Any:
    """Return the cache of which a snapshot was taken, given the same cache at a later time."""
    cache = copy_of(snapshot)
    for layer, source in zip(cache_layers(cache), cache_layers(later), strict=True):
        for name, value in [*vars(layer).items()]:
            if isinstance(value, _Prefix):
                setattr(layer, name, getattr(source, name)[(*map(slice, value.shape),)].clone())
    return cache
