"""The data files and folders that a built-in task names."""

from __future__ import annotations

import os
from pathlib import Path

from coterie.config.images_spec import ImagesSpec
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.table_spec import TableSpec


def data_paths(job: Job) -> dict[str, str]:
    """Return the data files and folders of a built-in task by their keys."""
    if not isinstance(job.task, LanguageModelSpec | TableSpec | ImagesSpec):
        return {}
    values = job.task.model_dump(include={"train", "validation", "test"})
    return {key: value for key, value in values.items() if isinstance(value, str)}


def paths_outside_root(job: Job) -> list[str]:
    """Return the data paths that are not below the job's root."""
    root = os.path.abspath(job.root)
    return [
        name
        for name in data_paths(job).values()
        if not Path(os.path.abspath(Path(root, name))).is_relative_to(root)
    ]


def with_data_below_root(job: Job) -> Job:
    """Return the job for agents that read no data, but would refuse a path outside their root."""
    moved = {
        key: Path(key, Path(name).name).as_posix()
        for key, name in data_paths(job).items()
        if Path(name).anchor or ".." in Path(name).parts
    }
    return job.model_copy(update={"task": job.task and job.task.model_copy(update=moved)})
