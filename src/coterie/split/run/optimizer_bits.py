"""Decides `task.optimizer_bits: auto`, as far as that is possible before agents have joined."""

from __future__ import annotations

from pathlib import Path

from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.runs.changed_settings import job_of
from coterie.runs.checkpoints.manifest import read_meta
from coterie.split.run.choice import is_split, is_whole_in_8_bits
from coterie.training.optimizer_choice import (
    chosen_optimizer,
    may_choose_8_bits,
    obstacle_to_8_bits,
    with_optimizer_bits,
)


def pin_optimizer_bits(job: Job, checkpoint_folder: Path | None) -> Job:
    """Give a job the bits of its checkpoint, or those with which its model needs no split.

    A new job that is split anyway keeps `auto`, because only its first plan knows the agents.
    """
    spec = job.task
    if not isinstance(spec, LanguageModelSpec) or job.optimizer is None:
        return job
    chosen_optimizer(spec, job.optimizer)  # It refuses an optimizer without an 8-bit variant.
    if checkpoint_folder is not None:
        before = job_of(read_meta(checkpoint_folder)[1])
        saved = before.task if before else None
        if spec.optimizer_bits in (None, "auto") and isinstance(saved, LanguageModelSpec):
            return with_optimizer_bits(job, saved.optimizer_bits)
        return job
    if spec.optimizer_bits != "auto":
        return job
    if not may_choose_8_bits(job):
        return with_optimizer_bits(job, 32)
    if not obstacle_to_8_bits() and is_whole_in_8_bits(job):
        return with_optimizer_bits(job, 8)
    return job if is_split(job) else with_optimizer_bits(job, 32)
