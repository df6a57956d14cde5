"""Measures how a model's layers carry their state from one call to the next."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from coterie.llm.generation.lockstep import Forward, intercepting
from coterie.llm.generation.runner import ModelPart, all_modules, example_pass
from coterie.llm.generation.sequence_caches import copy_of
from coterie.llm.models.cache_size import cache_layers, tensors_in

PROMPT_TOKENS = 5
CHUNK_TOKENS = 3


def forgetful_modules(part: ModelPart) -> list[nn.Module]:
    """Return the modules that continue their state for one token, but start anew for several.

    The state is filled with NaN, so the result does not depend on how much the state matters.
    """
    cache = example_pass(part, 0, PROMPT_TOKENS)
    found: list[nn.Module] = []
    for select in (_states("conv_states"), _states("recurrent_states"), _outside_of_layers):
        if select(cache):
            single, several = (_readers(part, copy_of(cache), select, n) for n in (1, CHUNK_TOKENS))
            found += [each for each in single if each not in several and each not in found]
    return found


def keeps_state_in_modules(part: ModelPart) -> bool:
    """Check whether a call leaves values in the model itself, which sequences would then share."""

    def attributes_after(num_tokens: int) -> list[Tensor]:
        example_pass(part, 0, num_tokens)
        values = (value for module in all_modules(part) for value in vars(module).values())
        return [each.clone() for each in values if type(each) is Tensor and each.numel() < 1 << 20]

    first, second = attributes_after(PROMPT_TOKENS), attributes_after(CHUNK_TOKENS)
    return len(first) != len(second) or not all(map(torch.equal, first, second))


def _states(name: str) -> Callable[[Any], list[Tensor]]:
    return lambda cache: [*tensors_in([getattr(each, name, None) for each in cache_layers(cache)])]


def _outside_of_layers(cache: Any) -> list[Tensor]:
    return [*tensors_in(cache, seen={*map(id, cache_layers(cache))})]


def _readers(
    part: ModelPart, cache: Any, select: Callable[[Any], list[Tensor]], num_tokens: int
) -> list[nn.Module]:
    """Return the innermost modules that take the cache, and whose output depends on some states."""
    readers = []

    def check(module: nn.Module, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        output = forward(*args, **kwargs)
        hidden = output[0] if isinstance(output, tuple) else output
        takes_cache = any(each is cache for each in (*args, *kwargs.values()))
        if takes_cache and isinstance(hidden, Tensor) and hidden.isnan().any():
            readers.append(module)
            hidden.nan_to_num_()
        return output

    for state in filter(torch.is_floating_point, select(cache)):
        state.fill_(torch.nan)
    with intercepting(all_modules(part), check):
        example_pass(part, PROMPT_TOKENS, num_tokens, cache)
    return readers
