"""Finds the modules that treat each token by itself, so that sequences can share their calls.

Such a module receives nothing but tensors with one row for each new token. It sees no cache and no
mask, so it cannot know of earlier tokens. A test with other rows beside its input then rules out
that it mixes the tokens of one call, as experts with a capacity and LLM.int8() do.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from coterie.debug_log import log_fallback
from coterie.llm.generation.linear import FastLinear
from coterie.llm.generation.lockstep import Call, Forward, Joint, form_of, intercepting
from coterie.llm.generation.runner import ModelPart, all_modules, example_pass
from coterie.llm.models.cache_size import tensors_in

CHUNK_SIZES = (5, 3, 1)  # A dimension that has these sizes in turn is that of the tokens.
LOUDNESS = 64  # The other rows are this much larger, so that a small leak shows.
MIN_TOLERANCE = 1e-4  # as a fraction of the largest output


class Tokenwise(NamedTuple):
    """The outermost modules whose calls can be joined, and the layers that failed the test."""

    joints: dict[nn.Module, Joint]
    mixing: list[nn.Module]


class _Seen(NamedTuple):
    """A call whose arguments are all tensors, with the precision in which it ran."""

    num_tokens: int
    call: Call
    output: Any
    autocast: torch.autocast


def find_tokenwise(part: ModelPart) -> Tokenwise:
    """Run a model on a few tokens, and test each module that might be tokenwise."""
    seen = _record(part)
    order = {module: index for index, module in enumerate(seen)}
    found = Tokenwise({}, [])

    def visit(module: nn.Module) -> None:
        calls = seen.get(module, [])
        if (joint := _joint(order.get(module, 0), calls)) and _has_weights(module):
            if _is_independent(module, joint, calls[0]):
                found.joints[module] = joint
                return
            if not any(map(_has_weights, module.children())):
                found.mixing.append(module)
        for child in module.children():
            visit(child)

    for module in part.modules:
        visit(module)
    return found


def _record(part: ModelPart) -> dict[nn.Module, list[Any]]:
    """Return the calls of each module, with None for those that have other arguments."""
    seen: dict[nn.Module, list[_Seen | None]] = defaultdict(list)
    device = part.device.type
    cache = None
    start = 0

    def record(module: nn.Module, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        calls = seen[module]
        values = Call(args, kwargs).values
        if not values or not all(each is None or isinstance(each, Tensor) for each in values):
            calls.append(None)
            return forward(*args, **kwargs)
        call = _mapped(Call(args, kwargs), torch.clone)  # The model may overwrite its tensors.
        is_mixed = torch.is_autocast_enabled(device)
        autocast = torch.autocast(device, torch.get_autocast_dtype(device), enabled=is_mixed)
        calls.append(_Seen(num_tokens, call, output := forward(*args, **kwargs), autocast))
        return output

    with intercepting(all_modules(part), record):
        for num_tokens in CHUNK_SIZES:
            cache = example_pass(part, start, num_tokens, cache, logits_to_keep=0)
            start += num_tokens
    return seen


def _joint(order: int, calls: Sequence[Any]) -> Joint | None:
    """Return how to join a module's calls, if each of their tensors has one row for each token."""
    if None in calls or {each.num_tokens for each in calls} != set(CHUNK_SIZES):
        return None
    first = calls[0].call
    if first.values[0] is None or not first.values[0].is_floating_point():
        return None
    input_dims = _dims(first.values)
    output_dims = _dims(_outputs(calls[0].output))
    for each in calls:
        pairs = (each.call.values, input_dims), (_outputs(each.output), output_dims)
        if form_of(each.call) != form_of(first):
            return None
        if not all(_has_rows(values, dims, each.num_tokens) for values, dims in pairs):
            return None
    return Joint(order, form_of(first), input_dims, output_dims)


def _outputs(output: Any) -> tuple[Any, ...]:
    return output if type(output) is tuple else (output,)


def _dims(values: Sequence[Any]) -> tuple[int | None, ...]:
    """Return the first dimension of each tensor that is longer than one."""
    shapes = (getattr(each, "shape", ()) for each in values)
    return tuple(next((d for d, size in enumerate(shape) if size != 1), None) for shape in shapes)


def _has_rows(values: Sequence[Any], dims: Sequence[int | None], num_tokens: int) -> bool:
    return len(values) == len(dims) and all(
        value is None if dim is None else value.shape[: dim + 1] == (*[1] * dim, num_tokens)
        for value, dim in zip(values, dims, strict=True)
    )


def _has_weights(module: nn.Module) -> bool:
    """Check for weights. A rotary embedding has none, and may depend on the largest position."""
    return any(isinstance(each, FastLinear) or _own_weights(each) for each in module.modules())


def _own_weights(module: nn.Module) -> bool:
    return next(module.parameters(recurse=False), None) is not None


def _is_independent(module: nn.Module, joint: Joint, seen: _Seen) -> bool:
    """Compare the outputs for the same rows in two places, and beside different rows."""
    call = seen.call
    loud = _mapped(call, lambda each: each * LOUDNESS if each.is_floating_point() else each)
    try:
        with seen.autocast:
            expected = joint.compute(module.forward, [call] * 4)[0]
            found = joint.compute(module.forward, [loud, call, call, loud])[2]
    except Exception:  # A module that expects a single sequence can fail in any way.
        log_fallback("A module cannot compute several sequences at once.")
        return False
    return all(_agree(expected, found))


def _agree(expected: Any, found: Any) -> Iterator[bool]:
    for first, second in zip(tensors_in(expected), tensors_in(found), strict=True):
        rounding = 4 * torch.finfo(first.dtype).eps if first.is_floating_point() else 0
        error = (first.float() - second.float()).abs().max()
        yield bool(error <= max(MIN_TOLERANCE, rounding) * first.float().abs().max())


def _mapped(call: Call, function: Forward) -> Call:
    args = tuple(None if each is None else function(each) for each in call.args)
    return Call(args, {k: None if v is None else function(v) for k, v in call.kwargs.items()})
