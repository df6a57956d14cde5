"""Limits the plans of a split model after a stage has run out of memory."""

from __future__ import annotations

import math
from dataclasses import replace

from coterie.model_split import PlannedStage, SplitPlan, Training
from coterie.split.planning.memory import Work


def with_less_memory(work: Training, plan: SplitPlan, agent: str) -> tuple[Training, str] | None:
    """Return the same work with the next limit and a warning, or None if no limit is left."""
    lead = f"{agent} ran out of memory, so the steps since the last snapshot are repeated."
    if any(stage.agent == agent and not _is_frugal(stage) for stage in plan.stages):
        text = (
            "From now on, stages recompute activations, which is slower but gives the same result."
        )
        return replace(work, always_recomputes=True), f"{lead} {text}"
    if plan.micro_tokens <= 1:
        return None
    # A quarter reaches single samples in few tries, each of which repeats steps.
    is_last = plan.micro_tokens <= 4 * math.ceil(work.step_tokens / work.num_examples)
    num_tokens = 1 if is_last else plan.micro_tokens // 4
    size = "one sample" if is_last else "a quarter of their size"
    text = f"From now on, micro-batches have {size}. The batch size stays the same."
    return replace(work, always_recomputes=True, max_micro_tokens=num_tokens), f"{lead} {text}"


def obeys_limits(plan: SplitPlan, work: Work) -> bool:
    """Return whether a plan keeps the limits that `with_less_memory` has set."""
    if not isinstance(work, Training):
        return True
    is_frugal = all(map(_is_frugal, plan.stages))
    is_small = plan.micro_tokens <= (work.max_micro_tokens or plan.micro_tokens)
    return is_small and (is_frugal or not work.always_recomputes)


def _is_frugal(stage: PlannedStage) -> bool:
    return stage.recomputes and not stage.copies_state
