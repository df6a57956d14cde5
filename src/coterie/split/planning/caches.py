"""Gives the memory that a server's weights leave free to its caches."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from coterie.model_split import Generation, ModelSize, PlannedStage, SplitPlan
from coterie.split.planning.memory import SAFETY_FACTOR, VALUE_BYTES

MAX_CACHED_CONTEXTS = 16
MAX_CACHED_SEQUENCES = 24  # The snapshots from which a history is reused count as sequences.
SEQUENCE_FRACTION = 0.5  # of spare memory, where tokens need it too


def with_caches(
    plan: SplitPlan, size: ModelSize, work: Generation, memory_bytes: Mapping[str, int]
) -> SplitPlan:
    """Enlarge the caches of a plan, whose stages have room for one sequence so far."""
    cached = [block.cached_values(work.context_tokens) for block in size.blocks]

    def cost_bytes(stage: PlannedStage, num_tokens: int, num_sequences: int) -> int:
        own = cached[stage.shard.start : stage.shard.stop]
        return VALUE_BYTES * sum(num_tokens * each + num_sequences * fixed for each, fixed in own)

    def spare_bytes(stage: PlannedStage) -> float:
        return memory_bytes[stage.agent] / SAFETY_FACTOR - stage.peak_bytes

    sequences = [
        spare_bytes(stage) * (SEQUENCE_FRACTION if cost_bytes(stage, 1, 0) else 1) / each_bytes
        for stage in plan.stages
        if (each_bytes := cost_bytes(stage, 0, 1))
    ]
    num_sequences = int(min([MAX_CACHED_SEQUENCES - 1, *sequences]))
    tokens = [
        (spare_bytes(stage) - cost_bytes(stage, 0, num_sequences)) / each_bytes
        for stage in plan.stages
        if (each_bytes := cost_bytes(stage, 1, 0))
    ]
    num_tokens = int(min([(MAX_CACHED_CONTEXTS - 1) * work.context_tokens, *tokens]))

    def enlarged(stage: PlannedStage) -> PlannedStage:
        extra_bytes = cost_bytes(stage, num_tokens, num_sequences)
        cache_bytes = cost_bytes(stage, work.context_tokens, 1) + extra_bytes
        return replace(stage, peak_bytes=stage.peak_bytes + extra_bytes, cache_bytes=cache_bytes)

    return replace(
        plan,
        pipelines=tuple(tuple(map(enlarged, row)) for row in plan.pipelines),
        cache_tokens=work.context_tokens + num_tokens,
    )
