"""Converts batches and sampling instructions to the JSON values that stages receive."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor

from coterie.llm.generation.base_engine import as_failure
from coterie.llm.generation.choose_tokens import choose_tokens
from coterie.llm.generation.request import (
    Draft,
    Draw,
    GenerationError,
    Mask,
    Request,
    Sampled,
    Sampling,
    Target,
    count_accepted,
)
from coterie.llm.generation.sampling import has_penalties
from coterie.llm.generation.scheduler import Allocate, Batch, Change, Chunk, Release, Snapshots

Json = dict[str, Any]


def write_batch(batch: Batch) -> Json:
    """Describe a batch without its tokens, which blocks do not need."""
    chunks = [
        [c.id, c.start, len(c.tokens), c.needs_logits, len(c.targets), c.num_drafted]
        for c in batch.chunks
    ]
    return {"changes": [list(change) for change in batch.changes], "chunks": chunks}


def read_batch(values: Mapping[str, Any]) -> Batch:
    """Restore a batch, with zeros for its tokens.

    >>> read_batch(write_batch(Batch((), (Chunk(4, 9, (7,), False, (8,)),)))).chunks
    (Chunk(id=4, start=9, tokens=(0,), needs_logits=False, targets=(0,), num_drafted=0),)
    """
    changes = map(_read_change, values["changes"])
    chunks = (
        Chunk(key, start, (0,) * size, needs_logits, (0,) * num_targets, num_drafted)
        for key, start, size, needs_logits, num_targets, num_drafted in values["chunks"]
    )
    return Batch(tuple(changes), tuple(chunks))


def _read_change(fields: list[Any]) -> Change:
    if len(fields) == len(Snapshots._fields):
        return Snapshots(fields[0], tuple(fields[1]))
    return Release(*fields) if len(fields) == 1 else Allocate(*fields)


def write_sampling(draw: Draw, draft: Draft) -> Json:
    """Describe how a response's next token is chosen, and the token after each drafted one.

    A stage gets the mask of a constraint instead of its grammar, so it needs no tokenizer, and
    keeps no state that could be lost.
    """
    return {
        "sampling": {**vars(draw.sampling), "seed": draw.sampling.seed % 2**64},
        "tokens": list(draw.tokens) if has_penalties(draw.sampling) else [],
        "position": len(draw.tokens),
        "num_prompt": draw.num_prompt,
        "num_top": draw.num_top,
        "masks": [
            [base64.b64encode(zlib.compress(mask.bits, 1)).decode(), mask.unforced]
            for mask in ((draw.mask, *draft.masks) if draw.mask else ())
        ],
        "draft": list(draft.tokens),
        "following": list(draft.following),
    }


def write_scoring(request: Request, target: int) -> Json:
    """Describe a token of the prompt, which is scored instead of chosen."""
    return {"target": target, "num_top": request.prompt_logprobs}


def read_sampling(values: Mapping[str, Any]) -> Sequence[Draw | Target]:
    """Return what `write_sampling` or `write_scoring` asks of each of its rows of logits."""
    if "target" in values:
        return [Target(values["target"], values["num_top"])]
    sampling = Sampling(**values["sampling"])
    tokens = values["tokens"] or [0] * values["position"]
    masks = [Mask(zlib.decompress(base64.b64decode(bits)), n) for bits, n in values["masks"]]
    first = Draw(sampling, tokens, values["num_prompt"], values["num_top"], *masks[:1])
    return Draft(tuple(values["draft"]), tuple(masks[1:])).draws(first)


def sample_rows(logits_NV: Tensor, rows: Sequence[Draw | Target]) -> list[Sampled | str]:
    """Return the token of each row, or the reason why there is none."""
    chosen = choose_tokens([*zip(logits_NV, rows, strict=True)])
    return [str(as_failure(each)) if isinstance(each, Exception) else each for each in chosen]


def next_inputs(
    written: Sequence[Json], sampled: Sequence[Sampled | str], last_position: int
) -> Iterator[tuple[int, list[int]]]:
    """Yield the position and the likely tokens of each response's next chunk."""
    remaining = iter(sampled)
    for values in written:
        rows = [next(remaining) for _ in range(1 + len(values.get("draft", ())))]
        if "target" in values:
            continue
        num_accepted = count_accepted(values["draft"], rows)
        tokens = [0 if isinstance(last := rows[num_accepted], str) else last.token]
        if num_accepted == len(values["draft"]) and values["following"][:1] == tokens:
            tokens = values["following"]
        start = min(values["position"] + num_accepted, last_position)
        yield start, tokens[: last_position + 1 - start]


def read_sampled(value: Any) -> Sampled | GenerationError:
    """Restore a result of `sample_rows`."""
    if isinstance(value, str):
        return GenerationError(value)
    token, logprob, top = value
    return Sampled(token, logprob, tuple(map(tuple, top)))
