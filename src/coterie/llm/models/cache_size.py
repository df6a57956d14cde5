"""Measures what each block of a language model caches, by running it on a few tokens.

A model on the meta device is measured in the same way, without any weights.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from coterie.llm.models.description import blocks_of
from coterie.machine.dependencies.torch_modules import accepts, base_model, device_of, eval_mode

CACHE_NAMES = ("cache", "past_key_values", "cache_params", "state")
STATE_BYTES = 4  # Recurrent layers keep their state in float32, whatever the weights' precision.
FEW_TOKENS = 4
MANY_TOKENS = 128  # A model's own kind of cache may gain one entry for this many tokens.

_LOGGER = logging.getLogger(__name__)


@dataclass(frozen=True)
class CacheSize:
    """The values that one block caches for one sequence.

    >>> CacheSize(window_values=10, window_tokens=100).num_bytes(5000, value_bytes=2)
    2000
    """

    token_values: int = 0  # for each token of the sequence
    window_values: int = 0  # for each of the last `window_tokens` tokens
    window_tokens: int = 0
    state_values: int = 0  # however long the sequence is
    is_appended: bool = True  # false if a snapshot must copy the `token_values` as well

    def num_bytes(self, num_tokens: int, value_bytes: int) -> int:
        """Return the size of the cache of a sequence."""
        in_window = self.window_values * min(num_tokens, self.window_tokens)
        growing = self.token_values * num_tokens + in_window
        return growing * value_bytes + self.state_values * STATE_BYTES

    def snapshot_bytes(self, num_tokens: int, value_bytes: int) -> int:
        """Return the size of the part of a cache that later tokens overwrite."""
        overwritten = replace(self, token_values=0) if self.is_appended else self
        return overwritten.num_bytes(num_tokens, value_bytes)


def cache_sizes(model: nn.Module) -> tuple[CacheSize, ...]:
    """Return the size of the cache of each block. The model may be on the meta device."""
    base: Any = base_model(model)
    device = device_of(base)
    num_blocks = max(1, len(blocks_of(base)))

    def cache_after(num_tokens: int) -> Any:
        input_ids = torch.ones(1, num_tokens, dtype=torch.long, device=device)
        return base(input_ids=input_ids, use_cache=True, return_dict=True).get(name)

    if (name := cache_name(base)) is None:
        return (CacheSize(),) * num_blocks
    try:
        with eval_mode(base), _WithoutValues() if device.type == "meta" else nullcontext():
            return _by_block(layer_sizes(cache_after), num_blocks)
    except Exception:  # An unknown architecture can fail in any way.
        _LOGGER.debug("The cache of %s cannot be measured.", type(base).__name__, exc_info=True)
        width = base.get_input_embeddings().weight.shape[1]
        return (CacheSize(token_values=2 * width),) * num_blocks


def cache_name(model: nn.Module) -> str | None:
    """Return the name of the argument by which a model takes its cache."""
    return next((name for name in CACHE_NAMES if accepts(model, name)), None)


def layer_sizes(cache_after: Callable[[int], Any]) -> list[CacheSize]:
    """Return the size of each layer of the cache that results from some number of tokens."""
    num_tokens = FEW_TOKENS
    short = cache_after(FEW_TOKENS)
    if not all(map(is_standard, cache_layers(short))):
        num_tokens, short = MANY_TOKENS, cache_after(MANY_TOKENS)
    long = cache_after(2 * num_tokens)
    pairs = zip(cache_layers(short), cache_layers(long), strict=True)
    sizes = [_layer_size(*pair, num_tokens) for pair in pairs] or [CacheSize()]
    # What a cache holds outside of its layers is spread over them.
    first, second = (_count(each) - _count(cache_layers(each)) for each in (short, long))
    rest = _fit(math.ceil(first / len(sizes)), math.ceil(second / len(sizes)), num_tokens)
    return [_joined([size, replace(rest, is_appended=False)]) for size in sizes]


def cache_layers(cache: Any) -> list[Any]:
    """Return the layers of a transformers cache. Other kinds of cache have none."""
    layers = getattr(cache, "layers", None)
    # The cache of a shard can list a layer several times.
    return [*{id(each): each for each in layers}.values()] if isinstance(layers, list) else []


def is_standard(layer: Any) -> bool:
    """Check whether a cache layer is one of those that transformers' models have in common."""
    return type(layer).__module__ == "transformers.cache_utils"


def window_of(layer: Any) -> int | None:
    """Return how many tokens a cache layer lets a token see, or None if it sees all."""
    return int(layer.sliding_window) if getattr(layer, "is_sliding", False) else None


def tensors_in(value: Any, seen: set[int] | None = None) -> Iterator[Tensor]:
    """Yield each tensor in a structure of containers and objects once, except those of modules."""
    seen = set() if seen is None else seen
    if id(value) in seen or isinstance(value, nn.Module | type):
        return
    seen.add(id(value))
    if isinstance(value, Tensor):
        yield value
        return
    members = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
    for member in value if isinstance(value, list | tuple) else members.values():
        yield from tensors_in(member, seen)


def _layer_size(short: Any, long: Any, num_tokens: int) -> CacheSize:
    window = window_of(long)
    first, second = (
        _count(each) - (_count(_keys(each)) if window else 0) for each in (short, long)
    )
    size = replace(_fit(first, second, num_tokens), is_appended=is_standard(long))
    if window is None:
        return size
    window_values = sum(each.numel() // each.shape[-2] for each in _keys(long) if each.numel())
    return replace(size, window_values=window_values, window_tokens=window if window_values else 0)


def _keys(layer: Any) -> list[Tensor]:
    return [*tensors_in([layer.keys, layer.values])]


def _count(value: Any) -> int:
    return sum(tensor.numel() for tensor in tensors_in(value) if tensor.ndim)


def _fit(first: int, second: int, num_tokens: int) -> CacheSize:
    """Describe a cache that has `first` values at `num_tokens`, and `second` at twice as many."""
    token_values = math.ceil(max(0, second - first) / num_tokens)
    return CacheSize(token_values, state_values=max(0, first - token_values * num_tokens))


def _by_block(sizes: Sequence[CacheSize], num_blocks: int) -> tuple[CacheSize, ...]:
    """Give each block its layers. A few models have two for each block, or none for the last."""
    if len(sizes) == 1:
        share = (math.ceil(n / num_blocks) for n in (sizes[0].token_values, sizes[0].state_values))
        whole = replace(sizes[0], token_values=next(share), state_values=next(share))
        if not whole.window_tokens:
            return (whole,) * num_blocks
    step = math.ceil(len(sizes) / num_blocks)
    return tuple(_joined(sizes[n * step : (n + 1) * step]) for n in range(num_blocks))


def _joined(sizes: Sequence[CacheSize]) -> CacheSize:
    return CacheSize(
        sum(each.token_values for each in sizes),
        sum(each.window_values for each in sizes),
        max((each.window_tokens for each in sizes), default=0),
        sum(each.state_values for each in sizes),
        all(each.is_appended for each in sizes if each.token_values),
    )


class _WithoutValues(TorchFunctionMode):
    """Lets a model read the values of meta tensors, by pretending that they are zeros."""

    READERS = frozenset({
        "__bool__", "__float__", "__index__", "__int__", "argwhere", "bincount", "cpu", "item",
        "nonzero", "tolist", "unique", "where",
    })  # fmt: skip

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs, name = kwargs or {}, getattr(function, "__name__", "")
        is_mask = name == "__getitem__" and any(t.dtype == torch.bool for t in tensors_in(args[1]))
        if is_mask:
            return _zeros(args[0])[_zeros(args[1])].to(args[0].device)
        if name not in self.READERS or (name == "where" and len(args) + len(kwargs) > 1):
            return function(*args, **kwargs)
        result = function(*_zeros(args), **kwargs)
        return result.to(args[0].device) if isinstance(result, Tensor) and name != "cpu" else result


def _zeros(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(map(_zeros, value))
    if isinstance(value, Tensor) and value.is_meta:
        return torch.zeros((), dtype=value.dtype, device="cpu").expand(value.shape)
    return value
