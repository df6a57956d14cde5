"""Calls attention on whole examples in the forms for which PyTorch has fused kernels.

Without such a kernel, attention keeps a score for every pair of tokens in every head and block.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from coterie.llm.training.packed_attention import attend_packed, has_packed_kernel
from coterie.llm.training.token_tree import TokenTree

PLAIN = "sdpa"  # the name of the library's own implementation
BAND_QUERIES = 1024  # that attend to their windows in one call
_METADATA = frozenset({
    "device", "dim", "dtype", "get_device", "grad_fn", "is_cpu", "is_cuda", "is_nested", "layout",
    "ndim", "numel", "requires_grad", "shape", "size",
})  # fmt: skip

_is_unpadded = ContextVar("is_unpadded", default=False)


@contextmanager
def without_padding() -> Iterator[None]:
    """Declare that masks are all ones. Reading one to find that out would wait for the GPU."""
    token = _is_unpadded.set(True)
    try:
        yield
    finally:
        _is_unpadded.reset(token)


class WindowMask(Tensor):
    """The mask of a causal window, of which attention builds only the band that it needs.

    Any other operation receives the whole mask, so a model's code needs no change.
    """

    window_tokens: int
    build: Callable[..., Tensor]
    parts: dict[object, Tensor]

    def part(self, queries: range, keys: range, dtype: torch.dtype) -> Tensor:
        """Return an additive mask. All blocks share it, so that autograd keeps only one."""
        if (key := (queries, keys, dtype)) not in self.parts:
            lengths = {"q_length": len(queries), "kv_length": len(keys)}
            is_seen = self.build(**lengths, q_offset=queries.start, kv_offset=keys.start)
            self.parts[key] = torch.zeros_like(is_seen, dtype=dtype).masked_fill_(
                ~is_seen, -torch.inf
            )
        return self.parts[key]

    @classmethod
    def __torch_function__(
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        name = func.__self__.__name__ if func.__name__ == "__get__" else func.__name__
        if name in _METADATA:
            return super().__torch_function__(func, types, args, kwargs)  # type: ignore[no-untyped-call]
        return func(*_whole(args), **{key: _whole(each) for key, each in (kwargs or {}).items()})


def _whole(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(map(_whole, value))
    return value.build() if isinstance(value, WindowMask) else value


def make_mask(*arguments: Any, **options: Any) -> Tensor | None:
    """Create an attention mask as transformers does, except for one case that would be large.

    The sliding-window mask of a single unpadded sequence is not built here. The attention function
    builds only the band that it needs.
    """
    import transformers

    make = transformers.AttentionMaskInterface()[PLAIN]
    if _is_unpadded.get() and "attention_mask" in options:
        options["attention_mask"] = None
    length = options.get("q_length") or 0
    window = options.get("local_size") or 0
    padding = options.get("attention_mask")
    # The library clears `allow_is_causal_skip` for any pattern besides the causal window.
    is_window = window and options.get("allow_is_causal_skip") and not arguments
    is_row = length and length == options.get("kv_length") and options.get("batch_size") == 1
    offsets = (options.get(name) for name in ("q_offset", "kv_offset"))
    is_first = all(type(offset) is int and not offset for offset in offsets)
    if not (is_window and is_row and is_first and length > window) or not (
        padding is None or padding.all()
    ):
        return make(*arguments, **options)  # type: ignore[no-any-return]
    empty = torch.empty((), dtype=torch.bool, device=options.get("device"))
    mask = empty.expand(1, 1, length, length).as_subclass(WindowMask)
    mask.build = partial(make, **options | {"attention_mask": None, "allow_is_causal_skip": False})
    mask.window_tokens = window
    mask.parts = {}
    return mask


def ungrouped(
    module: Any, query: Tensor, key: Tensor, value: Tensor, mask: object, dropout: float | None
) -> tuple[Any, Tensor, Tensor]:
    """Give each query head its own keys and values, unless a fused kernel can share them."""
    num_sharing = getattr(module, "num_key_value_groups", 1)
    if num_sharing <= 1 or (
        mask is None and _has_grouped_kernel(query, key, value, dropout or 0.0)
    ):
        return module, key, value
    key, value = (each.repeat_interleave(num_sharing, dim=1) for each in (key, value))
    return SimpleNamespace(is_causal=getattr(module, "is_causal", True)), key, value


def _has_grouped_kernel(query: Tensor, key: Tensor, value: Tensor, dropout: float) -> bool:
    """Return whether attention without a mask is fused when query heads share keys.

    On CUDA, that takes flash attention, which old cards, float32 and builds for Windows lack.
    """
    backend = torch.backends.cuda
    if not query.is_cuda or not backend.is_flash_attention_available():
        return not query.is_cuda
    dtype = _computed_dtype(query)
    q, k, v = (
        x.new_empty(1, x.shape[1], 1, x.shape[3], dtype=dtype, requires_grad=x.requires_grad)
        for x in (query, key, value)
    )
    return backend.can_use_flash_attention(backend.SDPAParams(q, k, v, None, dropout, False, True))


def _computed_dtype(query: Tensor) -> torch.dtype:
    kind = query.device.type
    is_mixed = torch.amp.is_autocast_available(kind) and torch.is_autocast_enabled(kind)
    return torch.get_autocast_dtype(kind) if is_mixed else query.dtype


def attend_by_example(
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    **options: Any,
) -> tuple[Tensor, None]:
    """Attend within each example, which costs less than masking the whole row."""
    import transformers

    attend = transformers.AttentionInterface()[PLAIN]
    lengths = list(options.pop("example_lengths", None) or [query.shape[2]])
    if (tree := options.pop("token_tree", None)) is not None:
        return _attend_in_tree(module, tree, (query, key, value), attention_mask, options), None
    if query.shape[2] != key.shape[2] or options.get("position_bias") is not None:
        return attend(module, query, key, value, _whole(attention_mask), **options)[0], None
    if isinstance(attention_mask, WindowMask) and max(lengths) <= attention_mask.window_tokens:
        attention_mask = None
    is_unmasked_row = len(lengths) > 1 and attention_mask is None
    if is_unmasked_row and _is_packable(module, query, key, value, options):
        inputs = [each.to(_computed_dtype(query)) for each in (query, key, value)]
        return attend_packed(inputs, tuple(lengths), options.get("scaling")), None
    layer, key, value = ungrouped(module, query, key, value, attention_mask, options.get("dropout"))
    examples: Any = [(query, key, value)]
    if len(lengths) > 1:
        examples = zip(*(each.split(lengths, dim=2) for each in (query, key, value)), strict=True)  # type: ignore[no-untyped-call]
    outputs = [
        attend(layer, *arguments, **options)[0]
        for own_query, own_key, own_value in examples
        for arguments in _masked_calls(own_query, own_key, own_value, attention_mask)
    ]
    return outputs[0] if len(outputs) == 1 else torch.cat(outputs, dim=1), None


def _is_packable(
    module: nn.Module, query: Tensor, key: Tensor, value: Tensor, options: dict[str, Any]
) -> bool:
    """Return whether the library would compute plain causal attention with flash attention."""
    is_causal = options.get("is_causal")
    if is_causal is None:
        is_causal = getattr(module, "is_causal", True)
    if not is_causal or options.get("dropout") or options.get("softcap") is not None:
        return False
    has_flash = query.is_cuda and _has_grouped_kernel(query, key, value, 0.0)
    return has_flash and has_packed_kernel(query, value, _computed_dtype(query))


def _attend_in_tree(
    module: nn.Module,
    tree: TokenTree,
    inputs: Sequence[Tensor],
    mask: Tensor | None,
    options: dict[str, Any],
) -> Tensor:
    """Let each token attend to those on its own path, with a mask that grows only linearly."""
    import transformers

    attend = transformers.AttentionInterface()[PLAIN]
    (query, key, value) = inputs
    if options.get("position_bias") is not None:
        raise ValueError("A bias for each pair of tokens cannot follow a tree.")
    outputs = []
    own_mask = _whole(mask)
    for band in tree.bands:
        seen = (each if len(tree.bands) == 1 else each[:, :, band.keys_K] for each in (key, value))
        band_mask = tree.mask(band, own_mask)
        outputs.append(attend(module, query[:, :, band.queries], *seen, band_mask, **options)[0])
    return torch.cat(outputs, dim=1)


def _masked_calls(
    query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None
) -> Iterator[tuple[Tensor, Tensor, Tensor, Tensor | None]]:
    """Yield the arguments for one example. A mask's chunks are counted from the example's start."""
    length = query.shape[2]
    if not isinstance(mask, WindowMask):
        yield query, key, value, None if mask is None else mask[..., :length, :length]
    elif length <= mask.window_tokens:
        yield query, key, value, None
    else:
        for number, band in enumerate(torch.split(query, BAND_QUERIES, dim=2)):
            queries = range(number * BAND_QUERIES, number * BAND_QUERIES + band.shape[2])
            keys = range(max(0, queries.start - mask.window_tokens), queries.stop)
            seen_key, seen_value = (each[:, :, keys.start : keys.stop] for each in (key, value))
            yield band, seen_key, seen_value, mask.part(queries, keys, _computed_dtype(query))
