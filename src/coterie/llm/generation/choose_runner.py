"""Chooses the fastest runner for a model or shard, and checks it against the model's own output.

Each runner is offered only where its construction makes it exact. The check is a second guard.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Literal, NamedTuple

import torch
from torch import Tensor, nn

from coterie.llm.generation.cache_layout import CacheLayout
from coterie.llm.generation.lockstep import Lockstep
from coterie.llm.generation.lockstep_runner import LockstepRunner
from coterie.llm.generation.packed_runner import PackedRunner
from coterie.llm.generation.recurrent import forgetful_modules, keeps_state_in_modules
from coterie.llm.generation.runner import ModelPart, Runner, example_pass
from coterie.llm.generation.scheduler import Allocate, Batch, Change, Chunk, Snapshots
from coterie.llm.generation.sequence_caches import rewind_tokens
from coterie.llm.generation.standard_attention import (
    Attention,
    sees_beyond_its_cache,
    standard_attention,
)
from coterie.llm.generation.tokenwise import find_tokenwise
from coterie.llm.kernels.packed_matrix import packed_kernels
from coterie.llm.kernels.product import INT8
from coterie.llm.models.cache_size import (
    MANY_TOKENS,
    cache_layers,
    is_standard,
    layer_sizes,
    window_of,
)

PROMPT_TOKENS, NEW_TOKENS = 9, 3  # of the check
FLOAT32_TOLERANCE, HALF_TOLERANCE = 2e-4, 0.05  # as fractions of the range of the outputs

Path = Literal["packed", "lockstep", "whole prompts", "uncached"]

WHOLE_PROMPTS = (
    "This model reads each prompt at once, and computes a conversation's history again in every "
    "turn, because its cache cannot continue a prompt in chunks."
)
TOKEN_BY_TOKEN = (
    "This model reads long prompts slowly, because its {} layers can continue their state only one "
    "token at a time."
)
UNSHARED = (
    "Requests do not share this model's {} layers, because the result for one token depends on the "
    "others in its batch. Several requests at once are therefore slow."
)

_LOGGER = logging.getLogger("coterie.serving")


class Choice(NamedTuple):
    """A runner. If it is slower than usual, `slow_path` says how and why."""

    runner: Runner
    path: Path
    slow_path: str = ""

    def noting(self, reason: str) -> Choice:
        """Add another reason why the runner is slow, which may be empty."""
        return self._replace(slow_path=f"{self.slow_path} {reason}".strip())


class Example(NamedTuple):
    """A sequence, and the model's own output at the end of its prompt and for each later token."""

    tokens: tuple[int, ...]
    expected_NW: Tensor


def packable_attention(part: ModelPart) -> dict[int, Attention] | None:
    """Describe the attention of each layer, if sequences can be computed as one row."""
    layers = standard_attention(part)
    if layers and getattr(part.model, "is_quantized", False) and find_tokenwise(part).mixing:
        return None
    return layers


def example_length(part: ModelPart) -> int:
    """Return the length of the check's prompt, which must fill any cache of an unknown kind."""
    try:
        is_known = all(map(is_standard, cache_layers(example_pass(part, 0, 2))))
    except Exception:  # The runners that need a cache will fail as well.
        is_known = True
    wanted = PROMPT_TOKENS if is_known else 2 * MANY_TOKENS + PROMPT_TOKENS
    return max(1, min(wanted, part.context_tokens - NEW_TOKENS))


def first_exact(
    part: ModelPart, choices: Iterable[Choice], example: Example, *, has_logits: bool = False
) -> Choice | None:
    """Return the first choice whose runner reproduces the example.

    Rounded activations can shift all logits of a token together, which changes no probability.
    """
    expected = example.expected_NW.float()
    kernels = packed_kernels(part.modules)
    is_precise = part.dtype.itemsize >= 4 and INT8 not in kernels
    tolerance = FLOAT32_TOLERANCE if is_precise else HALF_TOLERANCE
    is_finite = expected.isfinite()  # Some models forbid tokens with a logit of minus infinity.
    if expected.isnan().any() or not is_finite.any():
        return None
    allowed = tolerance * (expected[is_finite].max() - expected[is_finite].min())
    for choice in choices:
        try:
            found = _replay(part, choice.runner, example)
            if has_logits and INT8 in kernels:
                found += expected.logsumexp(1, True) - found.logsumexp(1, True)
            if torch.allclose(found, expected, rtol=0, atol=float(allowed)):
                return choice
            _LOGGER.debug("The %s path is off by %s.", choice.path, (found - expected).abs().max())
        except Exception:  # An unknown architecture can fail in any way.
            _LOGGER.debug("The %s path failed.", choice.path, exc_info=True)
        finally:
            choice.runner.clear()
    return None


def packed_choices(
    part: ModelPart,
    layers: dict[int, Attention] | None,
    compilable: Sequence[nn.Module],
    release_memory: Callable[[], None] | None = None,
) -> Iterator[Choice]:
    """Yield the packed runners if the attention is standard, and first that of compiled blocks."""
    if layers is None:
        return
    if compilable and part.device.type == "cpu" and part.dtype == torch.float32:
        yield Choice(PackedRunner(part, layers, release_memory, compilable), "packed")
    yield Choice(PackedRunner(part, layers, release_memory), "packed")


def lockstep_choices(part: ModelPart) -> Iterator[Choice]:
    """Yield the ways to run a model with its own cache, starting with the fastest."""
    try:
        if (cache := example_pass(part, 0, 2)) is None or keeps_state_in_modules(part):
            return
        sizes = tuple(layer_sizes(lambda num_tokens: example_pass(part, 0, num_tokens)))
    except Exception:  # An unknown architecture can fail in any way.
        _LOGGER.debug("The model's cache cannot be used.", exc_info=True)
        return
    layout = CacheLayout(sizes, part.dtype.itemsize, True, rewind_tokens(cache))
    tokenwise = _attempt(find_tokenwise, part)
    lockstep = Lockstep(tokenwise.joints if tokenwise else {}, part.device)
    notes = [UNSHARED.format(_kinds(tokenwise.mixing))] if tokenwise and tokenwise.mixing else []
    # The check cannot tell how an unknown kind of layer behaves beyond its length.
    windows = [window_of(each) or 0 for each in cache_layers(cache) if not is_standard(each)]
    forgetful = _attempt(forgetful_modules, part)
    can_split = max(windows, default=0) <= MANY_TOKENS and not _attempt(sees_beyond_its_cache, part)
    if forgetful is not None and can_split:
        slow = [TOKEN_BY_TOKEN.format(_kinds(forgetful))] if forgetful else []
        runner = LockstepRunner(part, layout, lockstep, forgetful)
        yield Choice(runner, "lockstep", " ".join([*slow, *notes]))
    runner = LockstepRunner(part, replace(layout, splits_prompts=False), lockstep)
    yield Choice(runner, "whole prompts", " ".join([WHOLE_PROMPTS, *notes]))


def _attempt[T](measure: Callable[[ModelPart], T], part: ModelPart) -> T | None:
    try:
        return measure(part)
    except Exception:  # An unknown architecture can fail in any way.
        _LOGGER.debug("%s failed.", measure.__name__, exc_info=True)
        return None


def _kinds(modules: Iterable[object]) -> str:
    return " and ".join(sorted({type(each).__name__ for each in modules}))


def _replay(part: ModelPart, runner: Runner, example: Example) -> Tensor:
    """Return a runner's outputs for the example, each computed beside another sequence."""
    tokens = example.tokens
    rows = []
    num_prompt = len(tokens) - len(example.expected_NW) + 1
    steps = [*_prompt_steps(tokens, num_prompt, runner.layout)]
    steps += [((), Chunk(2, n, tokens[n : n + 1], True)) for n in range(num_prompt, len(tokens))]
    for index, (changes, chunk) in enumerate(steps):
        other = Chunk(0, index, (tokens[-1 - index % len(tokens)],), True)
        batch = Batch((Allocate(0, index + 1, 0, index), *changes), (other, chunk))
        output_1NW = runner.run(batch, part.example_input(other.tokens + chunk.tokens))
        if chunk.needs_logits:
            rows.append(output_1NW[0, -1].float())
    return torch.stack(rows)


def _prompt_steps(
    tokens: Sequence[int], num_prompt: int, layout: CacheLayout
) -> Iterator[tuple[tuple[Change, ...], Chunk]]:
    """Read a prompt in chunks, the first of which are reused from a sequence that went on."""
    capacity = len(tokens)
    fork = num_prompt // 2
    if not layout.splits_prompts or fork < 2:
        yield (Allocate(2, capacity, 2, 0),), Chunk(2, 0, tuple(tokens[:num_prompt]), True)
        return
    for start, end in itertools.pairwise((0, fork - 1, fork)):
        yield (Allocate(1, capacity, 1, start),), Chunk(1, start, tuple(tokens[start:end]), False)
    snapshots = () if layout.rewind_tokens is None else (Snapshots(1, (fork,)),)
    yield snapshots, Chunk(1, fork, tuple(tokens[:2]), False)
    yield (Allocate(2, capacity, 1, fork),), Chunk(2, fork, tuple(tokens[fork:num_prompt]), True)
