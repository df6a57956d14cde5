"""Builds a learner's task, optimizer and scheduler from a job."""

from __future__ import annotations

from coterie.config.fields import CallableRef
from coterie.config.job import Job
from coterie.config.task_specs import AnySpec
from coterie.errors import JobError
from coterie.tasks.building.kinds import check_stop_conditions, from_spec
from coterie.tasks.building.references import instantiate
from coterie.training.learner import LearnerSetup
from coterie.training.optimizer_choice import chosen_optimizer


def setup_from_job(job: Job, device: str) -> LearnerSetup:
    """Build the setup for a job with a single task, or raise JobError if the job is invalid."""
    if job.task is None or job.optimizer is None:
        raise JobError("This job has a script instead of a task. Start it with `coterie run`.")
    setup = setup_for_task(job, job.name, job.task, job.optimizer, device)
    check_stop_conditions(job.until, job.task, setup.task)
    return setup


def setup_for_task(
    job: Job, name: str, spec: AnySpec, optimizer: CallableRef, device: str
) -> LearnerSetup:
    """Build the setup for one task, with the job's scheduler and seed."""
    scheduler = job.scheduler
    optimizer = chosen_optimizer(spec, optimizer)
    return LearnerSetup(
        task=from_spec(name, job.with_own_precision(spec), job.root),
        optimizer=lambda params: instantiate(optimizer, job.root, params),
        scheduler=(lambda o: instantiate(scheduler, job.root, o)) if scheduler else None,
        scheduler_every=scheduler.every if scheduler else "epoch",
        device=device,
        seed=job.seed,
        batch=job.batch,
        until=job.until,
    )
