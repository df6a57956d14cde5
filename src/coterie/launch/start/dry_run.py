"""Checks a job for `coterie train --dry-run`, without starting a run."""

from __future__ import annotations

from coterie.config.job import Job


def try_job(job: Job) -> tuple[list[str], str]:
    """Make the checks with which a run starts. Return their lines, and how far they went."""
    from coterie.config.language_model import LanguageModelSpec
    from coterie.config.task_specs import SeparateSpec
    from coterie.launch.start.choose_trainer import check_launch
    from coterie.tasks.learning_check import check_learning
    from coterie.training.job_setup import setup_from_job

    job, _, _ = check_launch(job, None)
    if job.script or isinstance(job.task, LanguageModelSpec | SeparateSpec):
        return [], "Its model and data have not been tried."
    lines = check_learning(setup_from_job(job, "cpu").task)
    return lines, "Its loss can be computed on the first samples."
