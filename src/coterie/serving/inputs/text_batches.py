"""Divides texts into batches of similar length, for servers and for batch jobs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coterie.machine.dependencies.torch_modules import device_of

# These limit the tokens of a batch, and its padding to about the cost of another forward pass.
CPU_TOKENS, GPU_TOKENS = (1024, 48), (32768, 4096)
GENERATION_PASSES = 8  # Another batch costs a model that generates text at least this many passes.


def batches_by_length(lengths: Sequence[int], max_tokens: int, max_padding: int) -> list[list[int]]:
    """Group the positions of texts that have similar lengths.

    >>> batches_by_length([5, 90, 7, 88, 89], max_tokens=200, max_padding=10)
    [[1, 4], [3], [2, 0]]
    """
    batches: list[list[int]] = []
    padding = longest = 0
    for row in sorted(range(len(lengths)), key=lambda row: -lengths[row]):
        padding += longest - lengths[row]
        if not batches or padding > max_padding or longest * (len(batches[-1]) + 1) > max_tokens:
            batches.append([])
            padding, longest = 0, lengths[row]
        batches[-1].append(row)
    return batches


def text_batches(model: Any, lengths: Sequence[int]) -> list[list[int]]:
    """Return the rows of each batch for a model, given their lengths before truncation."""
    limit = model.preprocessing.max_tokens
    is_cpu = device_of(model.module).type == "cpu"
    max_tokens, max_padding = CPU_TOKENS if is_cpu else GPU_TOKENS
    if is_cpu and hasattr(model, "generate_tokens"):
        max_padding *= GENERATION_PASSES
    return batches_by_length([min(n, limit or n) for n in lengths], max_tokens, max_padding)
