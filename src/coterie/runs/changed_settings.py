"""Finds the settings in which a job differs from the one that wrote a checkpoint."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from coterie.config.job import Job, parse_job
from coterie.errors import JobError
from coterie.runs.folder.job_runs import TRAINING_KEYS, changed_values


def job_of(meta: Mapping[str, Any]) -> Job | None:
    """Return the job in a checkpoint's meta, or None if it has no valid one."""
    with suppress(JobError):
        return parse_job(meta.get("job") or {})
    return None


def changed_settings(meta: Mapping[str, Any], job: Job) -> dict[str, list[Any]]:
    """Return the old and the new value of each changed key that decides what is learned."""
    if (before := job_of(meta)) is None:
        return {}
    if job.script and before.script:  # Its other keys describe what the script has done.
        changes = changed_values(before, job, ["seed", "until"])
        if before.script.args != job.script.args:
            changes["script.args"] = [" ".join(each.args) for each in (before.script, job.script)]
        return changes
    return changed_values(before, job, [*TRAINING_KEYS, "until"])
