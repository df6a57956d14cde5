"""The fast path, which computes the chunks of all sequences as one row without padding.

Attention is the only part of a transformer that looks beyond a single token. It is therefore enough
to replace the model's attention function by one that attends within each sequence's cache.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from coterie.llm.generation.scheduler import Allocate, Batch, Chunk, Release

ATTENTION = "coterie_cached"  # The registry is global, so training uses another name.

# The tests compare each of these with transformers. An architecture belongs here only if nothing
# but attention mixes tokens, and if it tells the attention function about its sliding window.
ARCHITECTURES = frozenset({
    "cohere", "gemma", "gemma3_text", "gpt2", "gpt_neox", "granite", "llama", "mistral", "mixtral",
    "olmo2", "phi", "phi3", "qwen2", "qwen3", "qwen3_moe", "smollm3", "starcoder2",
})  # fmt: skip


def is_known_architecture(model: Any) -> bool:
    """Check whether the fast path is known to compute this model exactly."""
    return (
        type(model).__module__.startswith("transformers.models.")
        and model.config.model_type in ARCHITECTURES
        and getattr(model.config, "is_causal", True)
        and not getattr(model.config, "use_bidirectional_attention", False)
    )


def cache_shape(config: Any, capacity: int) -> tuple[int, ...]:
    """Return the shape of a KV cache: (layers, 1, key and value heads, tokens, head size)."""
    num_heads = getattr(config, "num_key_value_heads", None) or config.num_attention_heads
    size = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
    return config.num_hidden_layers, 1, 2 * num_heads, capacity, size


def use_cached_attention(model: Any, device: torch.device) -> Tensor:
    """Let a model accept a `packed_batch`, and return the attention mask to pass with one."""
    import transformers

    transformers.AttentionInterface.register(ATTENTION, _attention)
    masks = transformers.AttentionMaskInterface
    masks.register(ATTENTION, masks()["sdpa"])
    model.set_attn_implementation(ATTENTION)
    # Given a mask with four dimensions, the model does not spend time on building its own.
    return torch.ones(1, 1, 1, 1, dtype=torch.bool, device=device)


class KvCaches:
    """The KV cache of each sequence. `like` is a cache without room for any token."""

    def __init__(self, like: Tensor) -> None:
        self._like = like
        self.tensors: dict[int, Tensor] = {}

    def apply(self, changes: Sequence[Allocate | Release]) -> None:
        """Allocate, copy and free caches as the scheduler has decided."""
        *leading, _, head_size = self._like.shape
        for change in changes:
            if isinstance(change, Release):
                self.tensors.pop(change.id, None)
                continue
            cache = self._like.new_empty((*leading, change.capacity, head_size))
            if num_copied := change.num_copied:
                cache[..., :num_copied, :] = self.tensors[change.source][..., :num_copied, :]
            self.tensors[change.id] = cache


class PackedRunner:
    """Runs batches on a Hugging Face model, which still accepts ordinary calls as well."""

    splits_prompts = True

    def __init__(self, model: Any) -> None:
        self._model, self._device = model, model.device
        self._unused_mask = use_cached_attention(model, self._device)
        like = torch.empty(cache_shape(model.config, 0), dtype=model.dtype, device=self._device)
        self._caches = KvCaches(like)

    def run(self, batch: Batch) -> Tensor:
        """Compute a batch, and return one row of logits for each chunk that needs them."""
        self._caches.apply(batch.changes)
        chunks = batch.chunks
        tokens = [token for chunk in chunks for token in chunk.tokens]
        positions = [chunk.start + i for chunk in chunks for i in range(len(chunk.tokens))]
        ends = itertools.accumulate(len(chunk.tokens) for chunk in chunks)
        last = [end - 1 for chunk, end in zip(chunks, ends, strict=True) if chunk.needs_logits]
        logits_1BV: Tensor = self._model(
            input_ids=torch.tensor([tokens], device=self._device),
            position_ids=torch.tensor([positions], device=self._device),
            attention_mask=self._unused_mask,
            use_cache=False,
            return_dict=True,
            logits_to_keep=torch.tensor(last or [0], device=self._device),
            packed_batch=PackedBatch(chunks, self._caches.tensors),
        ).logits
        return logits_1BV[0, : len(last)]

    def clear(self) -> None:
        """Free all caches."""
        self._caches.tensors.clear()


class PackedBatch:
    """The chunks of one forward pass, which the model hands to each of its layers."""

    def __init__(self, chunks: Sequence[Chunk], caches: Mapping[int, Tensor]) -> None:
        self._chunks = [_CachedChunk(chunk, caches[chunk.id]) for chunk in chunks]
        self._sizes = [len(chunk.tokens) for chunk in chunks]
        self.num_tokens = sum(self._sizes)
        self.rotation: tuple[Tensor, Tensor] | None = None  # shared by the fused blocks

    def attend(
        self, layer: int, query: Tensor, new: Tensor, scale: float | None, window: int | None
    ) -> Tensor:
        """Cache the new keys and values, and return an output of (1, tokens, heads, head size).

        Args:
            layer: The index of the layer.
            query: The queries, of the shape (1, heads, tokens, head size).
            new: The heads of the keys followed by those of the values, in the same layout.
            scale: The factor of the attention scores, or None for the usual one.
            window: How many tokens each token sees including itself, or None for all.
        """
        if len(self._chunks) == 1:
            return self._chunks[0].attend(layer, query, new, scale, window)
        queries, news = query.split_with_sizes(self._sizes, 2), new.split_with_sizes(self._sizes, 2)
        parts = zip(self._chunks, queries, news, strict=True)
        return torch.cat([chunk.attend(layer, q, kv, scale, window) for chunk, q, kv in parts], 1)


class _CachedChunk:
    """A chunk with its sequence's cache, which is sliced once for all layers to save calls."""

    def __init__(self, chunk: Chunk, cache: Tensor) -> None:
        self._size = len(chunk.tokens)
        self._start, self._end = chunk.start, chunk.start + self._size
        self._new = cache[..., self._start : self._end, :].unbind()
        keys, values = cache[..., : self._end, :].chunk(2, dim=2)
        self._keys, self._values = keys.unbind(), values.unbind()
        self._masks: dict[int, Tensor] = {}

    def attend(
        self, layer: int, query: Tensor, new: Tensor, scale: float | None, window: int | None
    ) -> Tensor:
        self._new[layer].copy_(new)
        keys, values = self._keys[layer], self._values[layer]
        window = window or self._end
        if (first := self._start + 1 - window) > 0:
            keys, values = keys[:, :, first:], values[:, :, first:]
        if self._size == 1:
            # Heads that share their keys act as several queries, so the keys are read only once.
            _, num_heads, _, head_size = query.shape
            grouped = query.view(1, keys.shape[1], -1, head_size)
            output = functional.scaled_dot_product_attention(grouped, keys, values, scale=scale)
            return output.reshape(1, 1, num_heads, head_size)
        output = functional.scaled_dot_product_attention(
            query, keys, values, self._mask(window, query), scale=scale, enable_gqa=True
        )
        return output.transpose(1, 2)

    def _mask(self, window: int, like: Tensor) -> Tensor:
        """Return the additive mask that hides later tokens and those before the window."""
        if window not in self._masks:
            keys = torch.arange(max(0, self._start + 1 - window), self._end, device=like.device)
            distance = keys[-self._size :, None] - keys
            is_hidden = (distance < 0) | (distance >= window)
            self._masks[window] = like.new_zeros(distance.shape).masked_fill_(is_hidden, -torch.inf)
        return self._masks[window]


def _attention(
    module: Any, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, **options: Any
) -> Any:
    """Attend within each chunk's sequence. Ordinary calls go to the library's function."""
    batch: PackedBatch | None = options.get("packed_batch")
    if batch is None:
        import transformers

        return transformers.AttentionInterface()["sdpa"](module, query, key, value, mask, **options)
    scale, window = options.get("scaling"), options.get("sliding_window")
    return batch.attend(module.layer_idx, query, torch.cat((key, value), 1), scale, window), None
