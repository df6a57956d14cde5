"""Adapts a job to the machine that keeps a copy of its run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coterie.config.job import Job, parse_job

# They describe the first machine, or would send data to places that its owner chose.
MACHINE_KEYS = {
    "agents",
    "listen",
    "keys_folder",
    "engine",
    "backup_on",
    "drill",
    "baselines",
    "track",
    "job_files",
}


def portable_job(job: Job, root: str, task_paths: Mapping[str, str | list[str]]) -> Job:
    """Return the job that continues on one machine, with new paths for some keys of its task."""
    values: dict[str, Any] = job.model_dump(by_alias=True, mode="json", exclude=MACHINE_KEYS)
    if job.script is not None:
        values["batch"] = 1  # An agent that joins late is told the size of the script's batches.
    if task_paths:
        values["task"] |= task_paths
    # These keys describe how the work is divided, so they need as many agents as before.
    is_placed = isinstance(getattr(job.task, "place", None), Mapping)
    is_divided = is_placed or "pipeline" in job.strategy.lower()
    agents = (
        getattr(job.task, "stages", None) or (is_divided and job.agents.num_requested) or "auto"
    )
    return parse_job({**values, "root": root, "agents": agents}, "The job of the backup")
