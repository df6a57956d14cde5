"""The fastest path, which computes the chunks of all sequences as one row without padding.

In many models, standard attention is the only part that looks beyond a single token. It is then
enough to replace the attention function by one that attends within each sequence's cache.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from coterie.llm.generation.cache_layout import CacheLayout
from coterie.llm.generation.compiled_blocks import CompiledBatch, CompiledBlocks
from coterie.llm.generation.device_attention import DeviceBatch
from coterie.llm.generation.kv_caches import SLACK_TOKENS, KvCaches
from coterie.llm.generation.runner import ModelPart
from coterie.llm.generation.scheduler import Batch, Chunk
from coterie.llm.generation.standard_attention import Attention, library_attention, set_attention
from coterie.llm.models.cache_size import CacheSize

ATTENTION = "coterie_cached"  # The registry is global, so training uses another name.


class PackedRunner:
    """Runs batches on a model with standard attention, which still accepts ordinary calls as well.

    Args:
        part: The model or shard.
        layers: The attention of each of its layers, by the layer's index.
        release_memory: If it is given, each layer gets a tensor of its own, and this function is
            called after each has changed. Growing a cache then needs little additional memory.
        compiled: The part's blocks, if one program of the CPU's kernels is to compute them all.
    """

    def __init__(
        self,
        part: ModelPart,
        layers: Mapping[int, Attention],
        release_memory: Callable[[], None] | None = None,
        compiled: Sequence[nn.Module] = (),
    ) -> None:
        self._part = part
        self._release_memory = release_memory
        set_attention(part.model, ATTENTION, _attention)
        # Given a mask with four dimensions, the model does not spend time on building its own.
        self._unused_mask = torch.ones(1, 1, 1, 1, dtype=torch.bool, device=part.device)
        self._like = torch.empty(0, dtype=part.dtype, device=part.device)
        groups: dict[object, list[int]] = {}
        for index, layer in layers.items():
            groups.setdefault(index if release_memory else layer, []).append(index)
        self._caches = [_caches(part, each, layers[each[0]]) for each in groups.values()]
        self.compiled = CompiledBlocks(compiled, self._caches) if compiled else None
        windows = (layer.window - 1 for layer in layers.values() if layer.window)
        sizes = tuple(map(_cache_size, layers.values()))
        self.layout = CacheLayout(
            sizes, part.dtype.itemsize, True, min(windows, default=None), rewinds_last_chunk=True
        )

    def run(self, batch: Batch, hidden_1TW: Tensor | None = None) -> Tensor:
        """Compute a batch, and return an output of the shape (1, rows, width)."""
        for caches in self._caches if batch.changes else ():
            caches.apply(batch.changes)
            if self._release_memory:
                self._release_memory()
        packed: CompiledBatch | PackedBatch | DeviceBatch
        if self.compiled:
            packed = CompiledBatch(functools.partial(self.compiled, batch.chunks))
        elif self._like.is_cpu:
            packed = PackedBatch(batch.chunks, self._caches)
        else:
            packed = DeviceBatch(batch.chunks, self._caches, self._like)
        return self._part.forward_packed(
            batch.chunks, hidden_1TW, packed_batch=packed, attention_mask=self._unused_mask
        )

    def clear(self) -> None:
        """Free all caches."""
        for caches in self._caches:
            caches.clear()
        if self.compiled:
            self.compiled.clear()


def _caches(part: ModelPart, indices: list[int], layer: Attention) -> KvCaches:
    shape = (len(indices), 1, 2 * layer.num_heads, 0, layer.head_size)
    return KvCaches(indices, torch.empty(shape, dtype=part.dtype, device=part.device), layer.window)


def _cache_size(layer: Attention) -> CacheSize:
    num_values = 2 * layer.num_heads * layer.head_size
    if layer.window is None:
        return CacheSize(token_values=num_values)
    return CacheSize(window_values=num_values, window_tokens=layer.window + SLACK_TOKENS)


class PackedBatch:
    """The chunks of one forward pass on the CPU, which the model hands to each of its layers."""

    def __init__(self, chunks: Sequence[Chunk], caches: Sequence[KvCaches]) -> None:
        self._layers: dict[int, tuple[int, list[_CachedChunk]]] = {}
        for each in caches:
            cached = [_CachedChunk(chunk, each) for chunk in chunks]
            self._layers.update((layer, (row, cached)) for row, layer in enumerate(each.layers))
        self.sizes = [len(chunk.tokens) for chunk in chunks]
        self.num_tokens = sum(self.sizes)
        self.shared: dict[object, Any] = {}  # what fused blocks compute once for all of them

    def attend(self, layer: int, query: Tensor, new: Tensor, scale: float | None) -> Tensor:
        """Cache the new keys and values, and return an output of (1, tokens, heads, head size).

        Args:
            layer: The index of the layer.
            query: The queries, of the shape (1, heads, tokens, head size).
            new: The heads of the keys followed by those of the values, in the same layout.
            scale: The factor of the attention scores, or None for the usual one.
        """
        row, chunks = self._layers.pop(layer)  # Masks are freed after their last layer.
        if len(chunks) == 1:
            return chunks[0].attend(row, query, new, scale)
        queries = query.split_with_sizes(self.sizes, 2)
        news = new.split_with_sizes(self.sizes, 2)
        parts = zip(chunks, queries, news, strict=True)
        return torch.cat([chunk.attend(row, q, kv, scale) for chunk, q, kv in parts], 1)


class _CachedChunk:
    """A chunk with its sequence's cache, which is sliced once for all layers to save calls."""

    def __init__(self, chunk: Chunk, caches: KvCaches) -> None:
        held = caches.room_for(chunk)
        self._size = len(chunk.tokens)
        end = chunk.start + self._size
        self.held = held
        self._visible = caches.first_visible(chunk.start), end
        self._window = caches.window or end
        self._hidden: Tensor | None = None

    @functools.cached_property
    def _views(self) -> list[tuple[Tensor, ...]]:
        """The room for the chunk, the visible keys and the visible values of each layer."""
        visible = self.held.between(*self._visible)
        parts = visible[..., -self._size :, :], *visible.chunk(2, dim=2)
        return [*zip(*(each.unbind() for each in parts), strict=True)]

    def attend(self, row: int, query: Tensor, new: Tensor, scale: float | None) -> Tensor:
        room, keys, values = self._views[row]
        room.copy_(new)
        if self._size == 1:
            # Heads that share their keys act as several queries, so the keys are read only once.
            _, num_heads, _, head_size = query.shape
            grouped = query.view(1, keys.shape[1], -1, head_size)
            output = functional.scaled_dot_product_attention(grouped, keys, values, scale=scale)
            return output.reshape(1, 1, num_heads, head_size)
        output = functional.scaled_dot_product_attention(
            query, keys, values, self._mask(keys.shape[2], query), scale=scale, enable_gqa=True
        )
        return output.transpose(1, 2)

    def _mask(self, num_keys: int, like: Tensor) -> Tensor:
        """Return the additive mask that hides later tokens and those before the window."""
        if self._hidden is None:
            keys = torch.arange(num_keys, device=like.device)
            distance = keys[-self._size :, None] - keys
            is_hidden = (distance < 0) | (distance >= self._window)
            self._hidden = like.new_zeros(distance.shape).masked_fill_(is_hidden, -torch.inf)
        return self._hidden


def _attention(
    module: Any, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, **options: Any
) -> Any:
    """Attend within each chunk's sequence. Ordinary calls go to the library's function."""
    batch: PackedBatch | DeviceBatch | None = options.get("packed_batch")
    if batch is None:
        return library_attention(module, query, key, value, mask, **options)
    if isinstance(batch, DeviceBatch):
        return batch.attend(module.layer_idx, query, key, value, options.get("scaling")), None
    new = torch.cat((key, value), 1)
    return batch.attend(module.layer_idx, query, new, options.get("scaling")), None
