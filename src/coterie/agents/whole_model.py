"""Estimates whether one agent has the memory to train a whole language model."""

from __future__ import annotations

from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.errors import JobError, format_size
from coterie.model_split import Training


def can_train_whole(job: Job, memory_bytes: int) -> bool:
    """Return whether a job's language model fits into this memory. No weights are read."""
    from coterie.data.pretrained.weights import ModelSource
    from coterie.llm.size import model_size
    from coterie.planner.split.memory import fits_whole
    from coterie.tasks.fine_tuning import max_length

    spec = job.task
    assert isinstance(spec, LanguageModelSpec)
    length = max_length(spec, job.root)
    work = Training(job.batch * length, length, job.batch, trains_all=spec.lora is None)
    return fits_whole(model_size(ModelSource.of(spec, job.root), spec.lora), work, memory_bytes)


def check_memory_limit(job: Job, limit_bytes: int | None) -> None:
    """Raise JobError if an agent would exceed its limit by loading a whole language model."""
    if limit_bytes is None or not isinstance(job.task, LanguageModelSpec):
        return
    if not can_train_whole(job, limit_bytes):
        limit = format_size(limit_bytes, "GB").replace(" ", "")
        raise JobError(
            f"Every agent of this run holds all of {job.task.model}, which does not fit into "
            f"{limit}. Raise this agent's --memory, or start the run with --memory {limit} so "
            "that it splits the model."
        )
