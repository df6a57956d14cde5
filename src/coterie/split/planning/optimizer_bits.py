"""Stores the optimizer's state in 8 bits where a model would otherwise be split or refused."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from coterie.model_split import ModelSize, SplitPlan, StageMachine, Training
from coterie.split.planning.memory import fits_whole
from coterie.split.planning.plan import NotEnoughMemory, Search, plan_split


def is_whole_only_in_8_bits(
    size: ModelSize, work: Training, memory_bytes: int, gpu_bits: int, has_peers: bool
) -> bool:
    """Return whether a GPU can train the whole model with 8 bits, but not with 32.

    A CPU that holds the whole model in 8 bits can also hold it as one stage in 32, which is faster.
    """

    def fits(bits: int) -> bool:
        tried = replace(work, optimizer_bits=bits)
        return fits_whole(size, tried, memory_bytes, gpu_bits, has_peers)

    return bool(gpu_bits) and fits(8) and not fits(32)


def plan_in_fitting_bits(
    size: ModelSize,
    work: Training,
    machines: Sequence[StageMachine],
    num_stages: int | None,
    obstacle: str,
) -> tuple[Training, SplitPlan]:
    """Plan with a state in 32 bits if that fits, and otherwise in 8. Return the work too.

    `obstacle` says why 8 bits are not available, and is empty if they are.

    Raises:
        NotEnoughMemory: If no plan fits.
    """
    compact = replace(work, optimizer_bits=8)
    try:
        return work, plan_split(size, work, machines, num_stages)
    except NotEnoughMemory as shortage:
        if obstacle:
            num_used = num_stages and min(num_stages, len(machines))
            if not any(Search(size, compact).plans(machines, num_used, None, max_replicas=1)):
                raise
            text = f"{shortage} The model also fits with less memory for the optimizer. {obstacle}"
            raise NotEnoughMemory(text, shortage.missing_bytes) from None
    return compact, plan_split(size, compact, machines, num_stages)
