"""Explains why a run ends after an exception on its agents."""

from __future__ import annotations

from coterie.cluster.transport.control.messages import OUT_OF_MEMORY, CodeRaised
from coterie.config.job import Job
from coterie.errors import for_queued_job


def failure_text(job: Job, agents: str, raised: CodeRaised) -> str:
    """Explain why a run ends after an exception on these agents, and what to do about it."""
    if raised.place == OUT_OF_MEMORY:
        own_advice = raised.remedy if raised.fitting_fraction is None else ""
        advice = own_advice or _batch_advice(job, raised.fitting_fraction)
        return f"Memory ran out on {agents}. {advice}"
    remedy = raised.remedy.rstrip(".") or "Fix the error, then resume the run"
    if job.agents.in_pool:
        remedy = for_queued_job(remedy)
    return f"{agents}: {raised.reason.rstrip('.')}. {remedy[0].upper()}{remedy[1:]}."


def _batch_advice(job: Job, fitting_fraction: float | None) -> str:
    """Suggest a batch size that fits into memory, based on an agent's measurement."""
    batch = job.batch
    if fitting_fraction is None or batch < 2:
        return "Free some memory, or use a smaller model."
    where = "the loader's batch_size" if job.script else "batch"
    if not fitting_fraction:
        return f"Lower {where} from {batch:,} to {batch // 2:,} or less."
    if (fitting := min(batch - 1, int(batch * fitting_fraction))) <= 1:  # No estimate is below 1.
        return (
            f"Lower {where} from {batch:,} to 1. If that is not enough, free some memory, or use "
            "a smaller model."
        )
    return f"Lower {where} from {batch:,} to {fitting:,}, which fits according to the measurements."
