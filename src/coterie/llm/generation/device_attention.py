"""The attention of the packed path on a GPU, in the forms for which PyTorch has fused kernels.

Those kernels take a mask only if queries and keys have equally many heads. The heads that share
their keys therefore act as several queries when decoding, and read an expanded view of the keys in
a prompt. Sequences that decode share one call, for which their keys are copied into a padded batch.

Shape suffixes: T tokens of the pass, S those of a chunk, B sequences, L keys, Q heads of the
queries, C heads of the keys followed by those of the values, and D values of a head.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention

from coterie.llm.generation.kv_caches import KvCaches
from coterie.llm.generation.scheduler import Chunk
from coterie.machine.compute.host_copies import to_device
from coterie.machine.dependencies.torch_internals import foreach_copy_

MAX_PADDED_BYTES = 128 << 20  # of one layer's padded batch; longer sequences form several
TILE_TOKENS = 512  # the queries of one call with a mask, which has a row for each
ALIGNMENT = 16  # The kernels copy a mask whose rows do not begin at multiples of this.


class _Cached(NamedTuple):
    """A chunk's part of its sequence's cache, with a contiguous view for each layer."""

    rows: range  # of its tokens in the pass
    new_SCD: Sequence[Tensor]
    visible_LCD: Sequence[Tensor]  # ends with the new tokens

    @property
    def num_keys(self) -> int:
        return len(self.visible_LCD[0])


class _Call(NamedTuple):
    """Computes the output of some rows, given a layer's place in the cache, queries and a scale."""

    rows: Sequence[int]
    attend: Callable[[int, Tensor, float | None], Tensor]


class DeviceBatch:
    """The chunks of one forward pass on a GPU, which the model hands to each of its layers."""

    def __init__(self, chunks: Sequence[Chunk], caches: Sequence[KvCaches], like: Tensor) -> None:
        self._sizes = [len(chunk.tokens) for chunk in chunks]
        # Layers with caches of their own still share these tensors.
        self._indices = cache(lambda rows: to_device(torch.tensor(rows), like.device))
        self._padding_mask = cache(partial(_padding_mask, like))
        self._band = cache(partial(_band, like))
        self._zeros = cache(like.new_zeros)
        self._layers: dict[int, tuple[int, list[_Cached], list[_Call]]] = {}
        ends = [*itertools.accumulate(self._sizes, initial=0)]
        for each in caches:
            pairs = zip(chunks, itertools.pairwise(ends), strict=True)
            cached = [_cached(chunk, range(*rows), each) for chunk, rows in pairs]
            calls = self._calls(cached, each.window)
            self._layers.update((layer, (n, cached, calls)) for n, layer in enumerate(each.layers))

    def attend(
        self, layer: int, query: Tensor, key: Tensor, value: Tensor, scale: float | None
    ) -> Tensor:
        """Cache keys and values of (1, heads, T, D), and return an output of (1, T, heads, D)."""
        place, cached, calls = self._layers.pop(layer)
        query_TQD, key_THD, value_THD = (each[0].transpose(0, 1) for each in (query, key, value))
        new_TCD = torch.cat((key_THD, value_THD), 1)
        foreach_copy_(
            [each.new_SCD[place] for each in cached], new_TCD.split_with_sizes(self._sizes)
        )
        order = tuple(row for call in calls for row in call.rows)
        if is_reordered := order != tuple(range(len(order))):
            query_TQD = query_TQD.index_select(0, self._indices(order))
        queries = query_TQD.split_with_sizes([len(call.rows) for call in calls])
        parts = [call.attend(place, each, scale) for call, each in zip(calls, queries, strict=True)]
        output_TQD = parts[0] if len(parts) == 1 else torch.cat(parts)
        if is_reordered:
            inverse = tuple(sorted(range(len(order)), key=order.__getitem__))
            output_TQD = output_TQD.index_select(0, self._indices(inverse))
        return output_TQD[None]

    def _calls(self, cached: Sequence[_Cached], window: int | None) -> list[_Call]:
        decoding = [each for each in cached if len(each.rows) == 1]
        token_bytes = cached[0].new_SCD[0][0].nbytes
        groups = padded_groups(
            [each.num_keys for each in decoding], MAX_PADDED_BYTES // token_bytes
        )
        calls = [self._decoding_call([decoding[index] for index in group]) for group in groups]
        return calls + [self._prompt_call(each, window) for each in cached if len(each.rows) > 1]

    def _decoding_call(self, group: Sequence[_Cached]) -> _Call:
        rows = [each.rows.start for each in group]
        if len(group) == 1:
            return _Call(rows, partial(_decode, [[each] for each in group[0].visible_LCD], None))
        lengths = tuple(each.num_keys for each in group)
        mask_B11L = self._padding_mask(lengths)
        width = mask_B11L.shape[-1]
        token_shape = group[0].new_SCD[0].shape[1:]
        # Unlike arbitrary memory, zeros cannot hold a NaN, which a mask would not hide.
        zeros_LCD = self._zeros((width - min(lengths), *token_shape))
        paddings = [zeros_LCD[: width - length] for length in lengths]
        layers = zip(*(each.visible_LCD for each in group), strict=True)
        parts = [[*itertools.chain(*zip(layer, paddings, strict=True))] for layer in layers]
        return _Call(rows, partial(_decode, parts, mask_B11L))

    def _prompt_call(self, chunk: _Cached, window: int | None) -> _Call:
        size = len(chunk.rows)
        num_keys = chunk.num_keys
        window = window if window is not None and window < num_keys else None
        band = None if num_keys == size and window is None else self._band(size, num_keys, window)
        return _Call(chunk.rows, partial(_read_prompt, chunk.visible_LCD, band))


def padded_groups(lengths: Sequence[int], max_tokens: int) -> list[list[int]]:
    """Divide sequences into batches of at most `max_tokens` with padding, and return the indices.

    A sequence that is longer than the limit gets a batch of its own.

    >>> padded_groups([10, 900, 30, 20], max_tokens=1000)
    [[1], [0, 2, 3]]
    """
    groups: list[list[int]] = []
    for index in sorted(range(len(lengths)), key=lambda each: -lengths[each]):
        if not groups or (len(groups[-1]) + 1) * lengths[groups[-1][0]] > max_tokens:
            groups.append([])
        groups[-1].append(index)
    return [*map(sorted, groups)]


def _cached(chunk: Chunk, rows: range, caches: KvCaches) -> _Cached:
    held = caches.room_for(chunk)
    end = chunk.start + len(rows)
    starts = chunk.start, caches.first_visible(chunk.start)
    new, visible = (held.between(start, end)[:, 0].transpose(1, 2).unbind() for start in starts)
    return _Cached(rows, new, visible)


def _decode(
    layers: Sequence[list[Tensor]],
    mask_B11L: Tensor | None,
    place: int,
    query_BQD: Tensor,
    scale: float | None,
) -> Tensor:
    parts = layers[place]
    joined = parts[0] if len(parts) == 1 else torch.cat(parts)
    keys, values = torch.unflatten(joined, 0, (len(query_BQD), -1)).transpose(1, 2).chunk(2, 1)
    grouped = torch.unflatten(query_BQD, 1, (keys.shape[1], -1))
    return scaled_dot_product_attention(grouped, keys, values, mask_B11L, scale=scale).flatten(1, 2)


def _read_prompt(
    layers: Sequence[Tensor],
    band: Tensor | None,
    place: int,
    query_SQD: Tensor,
    scale: float | None,
) -> Tensor:
    """Treat each head of the keys as a sample, whose heads are the queries that share it."""
    cached_LCD = layers[place]
    size = len(query_SQD)
    queries = torch.unflatten(query_SQD, 1, (cached_LCD.shape[1] // 2, -1)).permute(1, 2, 0, 3)
    keys, values = cached_LCD.transpose(0, 1)[:, None].expand(-1, queries.shape[1], -1, -1).chunk(2)
    if band is None:
        output = scaled_dot_product_attention(queries, keys, values, is_causal=True, scale=scale)
        return output.permute(2, 0, 1, 3).flatten(1, 2)
    tiles = torch.split(queries, len(band), 2)
    parts = []
    for index, tile in enumerate(tiles):
        num_rows = tile.shape[2]
        offset = (len(tiles) - 1 - index) * len(band)
        end = len(cached_LCD) - size + index * len(band) + num_rows
        mask = band[:num_rows, offset : offset + end]
        output = scaled_dot_product_attention(
            tile, keys[:, :, :end], values[:, :, :end], mask, scale=scale
        )
        parts.append(output.permute(2, 0, 1, 3))
    return torch.cat(parts).flatten(1, 2)


def _padding_mask(like: Tensor, lengths: tuple[int, ...]) -> Tensor:
    positions_L = torch.arange(_aligned(max(lengths)), device=like.device)
    is_hidden_BL = positions_L >= to_device(torch.tensor(lengths), like.device)[:, None]
    return _additive(is_hidden_BL, like)[:, None, None]


def _band(like: Tensor, size: int, num_keys: int, window: int | None) -> Tensor:
    """Return the mask of a chunk's last tile. Without its first columns, it fits earlier tiles."""
    num_rows = min(size, TILE_TOKENS)
    first = num_keys - size + (size - 1) // num_rows * num_rows  # the key of the tile's first query
    keys_L = torch.arange(_aligned(first + num_rows), device=like.device)
    queries_S1 = keys_L[first : first + num_rows, None]
    is_hidden = keys_L > queries_S1
    if window is not None:
        is_hidden |= keys_L <= queries_S1 - window
    return _additive(is_hidden, like)


def _additive(is_hidden: Tensor, like: Tensor) -> Tensor:
    return like.new_zeros(is_hidden.shape).masked_fill_(is_hidden, -torch.inf)


def _aligned(size: int) -> int:
    return -(-size // ALIGNMENT) * ALIGNMENT
