"""Tests an architecture before it is split, by comparing a tiny split copy with the whole one."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from coterie.data.pretrained.weights import ModelSource
from coterie.errors import JobError, quoted
from coterie.llm.models.remembered import remembered
from coterie.llm.models.seeds import seeded
from coterie.llm.models.skeleton import new_model
from coterie.llm.models.tiny_copy import WINDOW
from coterie.llm.training.attention import check_causal, row_arguments
from coterie.model_split import Shard
from coterie.split.shards.causal_lm import CausalShard, ShardOptions, build_shard
from coterie.split.shards.traits import source_key, traits_of

NUM_TOKENS = 2 * WINDOW
TOLERANCE = 1e-3  # of the largest value in a tensor
NOISE = 1e-6  # some gradients, such as that of a key's bias, consist only of rounding errors
TINY = "a tiny split copy of its architecture"

_Comparison = tuple[str, Tensor | None, Tensor | None]  # a name, the result, and the expected one

_passed: set[tuple[str, bool]] = set()  # A server checks each new version of its weights.


@remembered
def check_architecture(source: ModelSource, generates: bool = False) -> None:
    """Raise JobError unless shards of a model give the results of the whole model.

    The logits and all gradients are compared, for every cut that a plan may use. With `generates`,
    logits that are computed with a cache replace the gradients. None of the weights are read.
    """
    with refusing_failures(source, TINY):
        tiny = traits_of(source).tiny
    if (key := (source_key(tiny), generates)) in _passed:
        return
    with torch.inference_mode(False), torch.enable_grad(), seeded(0, "check"):
        whole = new_model(tiny)
        for parameter in whole.parameters():  # zeros and ones could hide a missing operation
            parameter.detach().add_(torch.randn_like(parameter), alpha=0.05)
        check_causal(whole, source.name)
        with refusing_failures(source, TINY):
            name = _find_difference(tiny, whole, generates)
    if name:
        raise _refusal(source, f"{TINY} differs from the whole one in {name}")
    _passed.add(key)


@contextmanager
def refusing_failures(source: ModelSource, subject: str) -> Iterator[None]:
    """Turn an exception of the model's code into a JobError that says it cannot be split."""
    try:
        yield
    except JobError:
        raise
    except Exception as error:  # An unknown architecture can fail in any way.
        raise _refusal(source, f"{subject} fails ({quoted(error):.200})") from error


def _refusal(source: ModelSource, reason: str) -> JobError:
    return JobError(
        f"{source.name} cannot be split, because {reason}. Use an agent that can hold the whole "
        "model, or choose another model."
    )


class _TensorsInMemory:
    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self._tensors = tensors
        self.index = {name: (each.dtype, tuple(each.shape)) for name, each in tensors.items()}

    def read(self, name: str) -> Tensor:
        return self._tensors[name]


def tiny_shards(tiny: ModelSource, whole: Any, trains_all: bool) -> list[CausalShard]:
    """Cut a tiny copy at its first and last valid cuts. Building more shards would be slow."""
    cuts = (0, *traits_of(tiny).flow.cuts)
    options = ShardOptions(trains_all=trains_all)
    weights: Any = _TensorsInMemory(whole.state_dict())
    return [
        build_shard(tiny, Shard(start, stop, stop == cuts[-1]), weights, options)
        for start, stop in itertools.pairwise(sorted({*cuts[:2], *cuts[-2:]}))
    ]


def _find_difference(tiny: ModelSource, whole: Any, generates: bool) -> str | None:
    shards = tiny_shards(tiny, whole, not generates)
    cuts = (0, *traits_of(tiny).flow.cuts)
    parts = [
        shard.part(start, stop)
        for shard in shards
        for start, stop in itertools.pairwise(cuts)
        if start in shard.shard.blocks
    ]
    tokens_T = torch.randint(1, len(whole.get_input_embeddings().weight), (NUM_TOKENS,))
    comparisons = [_compare_training(whole, parts, tokens_T)]
    if generates:  # A cache depends on the other blocks of its shard.
        comparisons = [_compare_generation(whole, each, tokens_T) for each in (parts, shards)]
    for name, found, expected in itertools.chain(*comparisons):
        if not _is_close(found, expected):
            return name
    return None


def _compare_training(
    whole: Any, shards: Sequence[CausalShard], tokens_T: Tensor
) -> Iterator[_Comparison]:
    lengths = [2, NUM_TOKENS - 2] if shards[0].can_pack else [NUM_TOKENS]
    positions_T = torch.cat([torch.arange(n) for n in lengths])
    labels_T = tokens_T.roll(-1)
    examples = torch.split(tokens_T, lengths)
    logits = torch.cat([whole(**row_arguments(each, [len(each)])).logits for each in examples], 1)
    hidden = shards[-1].embed(tokens_T, positions_T)
    for shard in shards:
        hidden = shard.run_blocks(hidden, positions_T, recomputes=True, example_lengths=lengths)
    yield "its logits", shards[-1].logits(hidden[:, 1:]), logits[:, 1:]
    split_loss = shards[-1].summed_loss(hidden, torch.arange(NUM_TOKENS), labels_T) / NUM_TOKENS
    torch.autograd.backward([F.cross_entropy(logits[0], labels_T), split_loss])
    trained = {shard.model: shard for shard in shards}.values()  # Parts share their parameters.
    found = {name: p.grad for shard in trained for name, p in shard.trained_parameters().items()}
    for name, parameter in whole.named_parameters():
        yield f"the gradient of {name}", found.get(name), parameter.grad


@torch.no_grad()
def _compare_generation(
    whole: Any, shards: Sequence[CausalShard], tokens_T: Tensor
) -> Iterator[_Comparison]:
    logits = whole(**row_arguments(tokens_T, [NUM_TOKENS])).logits
    caches = [shard.new_cache() for shard in shards]
    # Each stage finds out for itself whether its cache can also continue a prompt in chunks.
    for positions in torch.split(torch.arange(NUM_TOKENS), [NUM_TOKENS - 2, 1, 1]):
        hidden = shards[-1].embed(tokens_T[positions], positions)
        for shard, cache in zip(shards, caches, strict=True):
            hidden = shard.run_blocks(hidden, positions, cache=cache)
        yield "its logits with a KV cache", shards[-1].logits(hidden), logits[:, positions]


def _is_close(found: Tensor | None, expected: Tensor | None) -> bool:
    if found is None or expected is None:
        return found is expected
    limit = NOISE + TOLERANCE * expected.abs().max()
    return found.shape == expected.shape and bool((found - expected).abs().max() <= limit)
