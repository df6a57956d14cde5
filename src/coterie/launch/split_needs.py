"""Predicts the resources that a split run needs on a cluster, without loading its model."""

from __future__ import annotations

from dataclasses import asdict, replace

import psutil

from coterie.config.job import Job
from coterie.config.support import unsupported
from coterie.config.task_specs import TaskSpec
from coterie.deploy.needs import GIB, HEADROOM, Needs, StageNeeds
from coterie.errors import JobError
from coterie.model_split import StageMachine
from coterie.split.planning.memory import PROCESS_BYTES
from coterie.split.planning.plan import lacking_bytes, plan_split
from coterie.split.training.report import transfer_bytes
from coterie.split.training.task import optimizer_factory, split_task_type
from coterie.training.optimizer_choice import with_optimizer
from coterie.training.shard_optimizer import check_per_parameter
from coterie.types import BYTES_PER_VALUE


def predict_stage_needs(job: Job, num_stages: int) -> StageNeeds:
    """Find the memory with which equal agents hold the model, or check the job's own limit."""
    if getattr(job.task, "online", None):
        raise JobError(unsupported("online/deploy"))
    task_type = split_task_type(job)
    task_type.import_libraries(job)
    idle_bytes = max(PROCESS_BYTES, psutil.Process().memory_info().rss)
    task = task_type(job)
    optimizer_values = check_per_parameter(optimizer_factory(job), task.layout)
    work = with_optimizer(replace(task.work, optimizer_values=optimizer_values), job)
    limit_bytes = job.agents.memory
    machines = [StageMachine(str(n), limit_bytes or 0, idle_bytes, 1, 1) for n in range(num_stages)]
    model_bytes = BYTES_PER_VALUE * task.size.params
    if limit_bytes:
        plan_split(task.size, work, machines, task.num_stages)  # It raises if nothing fits.
        needs = Needs(limit_bytes, 1, model_bytes, "as `agents.memory` gives it")
    else:
        used_bytes = lacking_bytes(task.size, work, machines, task.num_stages)
        basis = f"predicted for the largest of {num_stages} shards"
        needs = Needs.from_use(used_bytes, 1, model_bytes, basis)
    # The checkpoint of a user's own model also has the frozen weights.
    num_saved = task.size.params if isinstance(job.task, TaskSpec) else task.layout.size
    # This process now holds what the coordinator will, and the supervising command adds its own.
    used_bytes = max(idle_bytes, psutil.Process().memory_info().rss) + idle_bytes
    used_bytes += transfer_bytes(task, [task.size.whole] * num_stages, num_stages)
    return StageNeeds(
        **asdict(needs),
        num_stages=num_stages,
        state_bytes=int(BYTES_PER_VALUE * (num_saved + optimizer_values * task.layout.size)),
        coordinating_bytes=int(HEADROOM * used_bytes),
    )


def assume_stage_needs(given: Needs, num_stages: int) -> StageNeeds:
    """Complete the resources that a user has given. The state cannot exceed the stages' memory."""
    return StageNeeds(
        **asdict(given),
        num_stages=num_stages,
        state_bytes=num_stages * given.memory_bytes,
        coordinating_bytes=GIB + given.memory_bytes // 2,
    )
