"""Computes a batch whose sequences use different adapters."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable

import torch
from torch import Tensor

from coterie.llm.generation.adapters import selecting
from coterie.llm.generation.runner import Runner
from coterie.llm.generation.scheduler import Allocate, Batch, Chunk

_LOGGER = logging.getLogger("coterie.serving")


@torch.inference_mode()
def run_adapters(
    runner: Runner, batch: Batch, adapter_of: Callable[[Chunk], str], shares_passes: bool
) -> list[tuple[Chunk, Tensor]]:
    """Return each chunk with its logits. Adapters that cannot share a pass get one each."""
    if not batch.chunks:
        return []
    chunks = tuple(sorted(batch.chunks, key=adapter_of))
    groups = [(adapter, tuple(group)) for adapter, group in itertools.groupby(chunks, adapter_of)]
    if shares_passes and len(groups) > 1:
        with selecting([(name, sum(len(c.tokens) for c in group)) for name, group in groups]):
            return _run(runner, Batch(batch.changes, chunks))
    results: list[tuple[Chunk, Tensor]] = []
    for adapter, group in groups:
        with selecting(adapter):
            results += _run(runner, Batch(() if results else batch.changes, group))
    return results


def _run(runner: Runner, batch: Batch) -> list[tuple[Chunk, Tensor]]:
    logits_NV = runner.run(batch)[0]
    parts = logits_NV.split_with_sizes([len(chunk.logit_rows) for chunk in batch.chunks])
    return [*zip(batch.chunks, parts, strict=True)]


def has_one_row_per_token(runner: Runner) -> bool:
    """Check that a pass with two adapters gives each adapted layer one row for each token."""
    chunks = Chunk(0, 0, (0, 0), True), Chunk(1, 0, (0,), True)
    changes = tuple(Allocate(each.id, len(each.tokens), each.id, 0) for each in chunks)
    try:
        run_adapters(runner, Batch(changes, chunks), lambda c: str(c.id), shares_passes=True)
    except ValueError:
        _LOGGER.debug("Adapters cannot share a pass.", exc_info=True)
        return False
    finally:
        runner.clear()
    return True
