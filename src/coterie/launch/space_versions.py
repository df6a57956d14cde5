"""Records in a run's job how its policies scale observations and actions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from coterie.config.job import Job
from coterie.config.reinforcement_specs import SPACE_VERSION, ReinforcementSpec
from coterie.config.task_specs import SeparateSpec
from coterie.errors import JobError
from coterie.runs.manifest import read_meta

if TYPE_CHECKING:
    from coterie.training.learner import LearnerSetup


def pin_space_versions(job: Job, checkpoint_folder: Path | None) -> Job:
    """The job with a `space_version` for each policy: that of the checkpoint, or the newest."""
    specs = job.task.tasks if isinstance(job.task, SeparateSpec) else {"": job.task}
    policies = {name: spec for name, spec in specs.items() if isinstance(spec, ReinforcementSpec)}
    if not policies:
        return job
    meta: Mapping[str, Any] = read_meta(checkpoint_folder)[1] if checkpoint_folder else {}
    stored = meta.get("job", {}).get("task") or {}
    for name, spec in policies.items():
        policies[name] = _pinned(spec, stored.get("tasks", {}).get(name) if name else stored)
    if isinstance(job.task, SeparateSpec):
        task = job.task.model_copy(update={"tasks": {**specs, **policies}})
        return job.model_copy(update={"task": task})
    return job.model_copy(update={"task": policies[""]})


def _pinned(spec: ReinforcementSpec, stored: Mapping[str, Any] | None) -> ReinforcementSpec:
    asked = spec.space_version or spec.algorithm.kwargs.get("space_version")
    version = (stored.get("space_version") or 1) if stored else asked or SPACE_VERSION
    if asked not in (None, version):
        raise JobError(
            f"This run was trained with space_version {version} and cannot be resumed with "
            f"{asked}. Remove `space_version` from the job, or start a new run."
        )
    return spec.model_copy(update={"space_version": version})


def with_space_versions(setups: Mapping[str, LearnerSetup], job: Job) -> dict[str, LearnerSetup]:
    """Setups that were built before the job was pinned, with the versions of the job."""
    changed = dict(setups)
    for name, setup in setups.items():
        spec = job.task.tasks[name] if isinstance(job.task, SeparateSpec) else job.task
        task = cast("Any", setup.task)
        if isinstance(spec, ReinforcementSpec) and spec.space_version != task.space_version:
            changed[name] = replace(setup, task=replace(task, space_version=spec.space_version))
    return changed
