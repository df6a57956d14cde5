"""Converts batches and sampling instructions to the JSON values that stages receive."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from coterie.llm.generation.base_engine import as_failure
from coterie.llm.generation.choose_tokens import choose_tokens
from coterie.llm.generation.request import (
    Draw,
    GenerationError,
    Mask,
    Request,
    Sampled,
    Sampling,
    Target,
)
from coterie.llm.generation.sampling import has_penalties
from coterie.llm.generation.scheduler import Allocate, Batch, Change, Chunk, Release, Snapshots

Json = dict[str, Any]


def write_batch(batch: Batch) -> Json:
    """Describe a batch without its tokens, which blocks do not need."""
    chunks = [[c.id, c.start, len(c.tokens), c.needs_logits, len(c.targets)] for c in batch.chunks]
    return {"changes": [list(change) for change in batch.changes], "chunks": chunks}


def read_batch(values: Mapping[str, Any]) -> Batch:
    """Restore a batch, with zeros for its tokens.

    >>> read_batch(write_batch(Batch((), (Chunk(4, 9, (7,), False, (8,)),)))).chunks
    (Chunk(id=4, start=9, tokens=(0,), needs_logits=False, targets=(0,)),)
    """
    changes = map(_read_change, values["changes"])
    chunks = (
        Chunk(key, start, (0,) * size, needs_logits, (0,) * num_targets)
        for key, start, size, needs_logits, num_targets in values["chunks"]
    )
    return Batch(tuple(changes), tuple(chunks))


def _read_change(fields: list[Any]) -> Change:
    if len(fields) == len(Snapshots._fields):
        return Snapshots(fields[0], tuple(fields[1]))
    return Release(*fields) if len(fields) == 1 else Allocate(*fields)


def write_sampling(request: Request, tokens: list[int], mask: Mask | None = None) -> Json:
    """Describe how the token after `tokens` is chosen.

    A stage gets the mask of a constraint instead of its grammar, so it needs no tokenizer, and
    keeps no state that could be lost.
    """
    return {
        "sampling": {**vars(request.sampling), "seed": request.sampling.seed % 2**64},
        "tokens": list(tokens) if has_penalties(request.sampling) else [],
        "position": len(tokens),
        "num_prompt": len(request.prompt),
        "num_top": request.logprobs,
        "mask": mask and [base64.b64encode(zlib.compress(mask.bits, 1)).decode(), mask.unforced],
    }


def write_scoring(request: Request, target: int) -> Json:
    """Describe a token of the prompt, which is scored instead of chosen."""
    return {"target": target, "num_top": request.prompt_logprobs}


def sample_as_written(logits_NV: Tensor, written: Sequence[Json]) -> list[Sampled | str]:
    """Follow `write_sampling` or `write_scoring` for each row, or return why that is impossible."""
    chosen = choose_tokens([*zip(logits_NV, map(_read_sampling, written), strict=True)])
    return [str(as_failure(each)) if isinstance(each, Exception) else each for each in chosen]


def _read_sampling(values: Mapping[str, Any]) -> Draw | Target:
    if "target" in values:
        return Target(values["target"], values["num_top"])
    tokens = values["tokens"] or [0] * values["position"]
    if mask := values["mask"]:
        mask = Mask(zlib.decompress(base64.b64decode(mask[0])), mask[1])
    return Draw(
        Sampling(**values["sampling"]), tokens, values["num_prompt"], values["num_top"], mask
    )


def read_sampled(value: Any) -> Sampled | GenerationError:
    """Restore a result of `sample_as_written`."""
    if isinstance(value, str):
        return GenerationError(value)
    token, logprob, top = value
    return Sampled(token, logprob, tuple(map(tuple, top)))
