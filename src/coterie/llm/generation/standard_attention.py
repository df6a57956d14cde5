"""Finds out whether standard attention is all that connects the tokens of a model.

Comparing outputs on a few tokens would miss windows, chunks, sinks and soft-capping. This module
therefore watches what the model does with its cache, and what it asks of the attention function.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from coterie.llm.generation.runner import ModelPart, example_pass
from coterie.llm.models.cache_size import cache_layers, window_of
from coterie.llm.training.fused_attention import ungrouped

WATCHED = "coterie_watched"
LAYERS = ("DynamicLayer", "DynamicSlidingWindowLayer")
# The packed path applies these options, or they do not affect the result.
OPTIONS = frozenset({
    "cache_position", "dropout", "logits_to_keep", "packed_batch", "position_ids", "return_dict",
    "scaling", "sliding_window", "use_cache",
})  # fmt: skip
MAX_CHECKED_TOKENS = 1 << 20

_LOGGER = logging.getLogger("coterie.serving")


class Attention(NamedTuple):
    """The keys of a layer. Each token sees the last `window` tokens including itself, or all."""

    num_heads: int
    head_size: int
    window: int | None


class _NotStandard(Exception):
    """The model does something that the packed path would leave out."""


def standard_attention(part: ModelPart) -> dict[int, Attention] | None:
    """Describe the attention of each layer, or return None if the packed path might be wrong."""
    config = part.model.config.get_text_config()
    # transformers has no public getter. Without this attribute, the lockstep path is used.
    previous = getattr(config, "_attn_implementation", "eager")
    if previous == "eager":  # This is the model's own function, which can do anything.
        return None
    try:
        cache = example_pass(part, 0, 2)
        kinds = {type(each).__name__ for each in cache_layers(cache)}
        if type(cache).__name__ != "DynamicCache" or not kinds <= {*LAYERS}:
            return None
        watcher = _Watcher(cache, part.context_tokens)
        set_attention(part.model, WATCHED, watcher.attend, watcher.make_mask)
        example_pass(part, 2, 3, cache, packed_batch=None)
        return watcher.result()
    except Exception:  # An unknown architecture can fail in any way.
        _LOGGER.debug("The attention is not standard.", exc_info=True)
        return None
    finally:
        set_attention(part.model, WATCHED, library_attention)
        config._attn_implementation = {"": previous}


def sees_beyond_its_cache(part: ModelPart) -> bool:
    """Check for a sliding-window cache without a mask to match, so that chunks would see less."""
    import transformers

    masks = transformers.AttentionMaskInterface
    rules = []
    originals = dict(masks())  # No public attribute says which of them the model uses.

    def record(original: Callable[..., Any], /, **options: Any) -> Any:
        rules.append(options["mask_function"])
        return original(**options)

    for name, original in originals.items():
        masks.register(name, partial(record, original))
    try:
        windows = map(window_of, cache_layers(example_pass(part, 0, 2)))
    finally:
        for name, original in originals.items():
            masks.register(name, original)
    zero = torch.zeros((), dtype=torch.long, device=part.device)
    return bool(rules) and any(
        all(rule(zero, zero, zero + window, zero) for rule in rules)
        for window in {*windows}
        if window is not None and window < part.context_tokens
    )


def set_attention(
    model: Any, name: str, attend: Callable[..., Any], make_mask: Callable[..., Any] | None = None
) -> None:
    """Give the text model another attention function. Encoders keep theirs."""
    import transformers

    transformers.AttentionInterface.register(name, attend)
    masks = transformers.AttentionMaskInterface
    masks.register(name, make_mask or masks()["sdpa"])
    model.config.get_text_config()._attn_implementation = {"": name}


def library_attention(
    module: Any, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, **options: Any
) -> Any:
    """Call the default attention function of transformers."""
    import transformers

    if mask is None and query.shape[2] > 1:  # It would assume that the GPU has flash attention.
        module, key, value = ungrouped(module, query, key, value, mask, options.get("dropout"))
    return transformers.AttentionInterface()["sdpa"](module, query, key, value, mask, **options)


class _Watcher:
    """Acts as a model's attention and mask functions for one pass, and watches its cache."""

    def __init__(self, cache: Any, context_tokens: int) -> None:
        self._cache = cache
        self._context_tokens = context_tokens
        self._layers: dict[int, Attention] = {}
        self._masks: list[tuple[Tensor, Callable[..., Tensor]]] = []
        self._checked: set[tuple[int, int | None]] = set()
        self._updates: list[tuple[int, Tensor, Tensor]] = []
        self._reads_length = False
        self._update, cache.update = cache.update, self._watch_update
        self._length, cache.get_seq_length = cache.get_seq_length, self._watch_length

    def result(self) -> dict[int, Attention]:
        if self._updates or self._reads_length or not self._layers:
            raise _NotStandard("A layer uses the cache outside of the attention function.")
        return self._layers

    def make_mask(self, **options: Any) -> Tensor:
        import transformers

        options |= {"allow_is_causal_skip": False, "allow_is_bidirectional_skip": False}
        mask: Tensor = transformers.AttentionMaskInterface()["sdpa"](**options)
        self._masks.append((mask, options["mask_function"]))
        self._reads_length = False  # Only the masks may depend on the cache's length.
        return mask

    def attend(
        self, module: Any, query: Tensor, key: Tensor, value: Tensor, mask: Tensor, **options: Any
    ) -> Any:
        index, cached_key, cached_value = self._updates.pop()
        if key is not cached_key or value is not cached_value or key.shape != value.shape:
            raise _NotStandard("The layer does not attend to what it caches.")
        if index != module.layer_idx or index in self._layers or "packed_batch" not in options:
            raise _NotStandard("The attention function cannot tell which cache to use.")
        given = {name for name, each in options.items() if each is not None and each is not False}
        if not given <= OPTIONS:
            raise _NotStandard(f"The attention has the options {sorted(given - OPTIONS)}.")
        window = window_of(self._cache.layers[index])
        if window is not None and window >= self._context_tokens:
            window = None
        self._check_mask(mask, window)
        self._layers[index] = Attention(key.shape[1], key.shape[3], window)
        return library_attention(module, query, key, value, mask, **options)

    def _check_mask(self, mask: Tensor, window: int | None) -> None:
        """Evaluate the rule behind a mask at the end of the context, where all its limits show."""
        rule = next((rule for made, rule in self._masks if made is mask), None)
        if rule is None:
            raise _NotStandard("The layer makes its own mask.")
        if (id(rule), window) in self._checked:
            return
        keys = torch.arange(min(self._context_tokens, MAX_CHECKED_TOKENS), device=mask.device)
        queries = keys[-3:, None]
        zero = keys.new_zeros(())
        expected = (keys <= queries) & (keys > queries - (window or len(keys)))
        if not torch.equal(rule(zero, zero, queries, keys), expected):
            raise _NotStandard("The mask is neither causal nor a sliding window.")
        self._checked.add((id(rule), window))

    def _watch_update(self, key: Tensor, value: Tensor, layer: int, *args: Any, **kw: Any) -> Any:
        keys, values = self._update(key, value, layer, *args, **kw)
        self._updates.append((layer, keys, values))
        return keys, values

    def _watch_length(self, *args: Any, **kwargs: Any) -> Any:
        self._reads_length = True
        return self._length(*args, **kwargs)
