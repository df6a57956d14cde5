"""The data files and folders that a built-in task names."""

from __future__ import annotations

import glob
import os
from collections.abc import Collection
from itertools import islice
from pathlib import Path

from coterie.config.data_names import is_on_hub, split_part
from coterie.config.job import Job
from coterie.config.project_files import is_in_project

HUB_PERMISSION = "hub-datasets"  # No module has this name, so allowing it allows no calls.


def data_paths(job: Job) -> dict[str, list[str]]:
    """Return the names of a built-in task's data by their keys."""
    return job.task.data_paths if job.task else {}


def model_paths(job: Job) -> dict[str, list[str]]:
    """Return the names of a built-in task's pretrained models, which may be folders, by key."""
    return job.task.model_paths if job.task else {}


def named_paths(job: Job) -> list[Path]:
    """Return the paths of a job's data and models, and those among a script's arguments."""
    named = (*data_paths(job).values(), *model_paths(job).values())
    names = [split_part(name)[0] for names in named for name in names if not is_on_hub(name)]
    paths = [os.path.join(job.root, name) for name in names]
    patterns = (each for each in paths if not os.path.exists(each))
    paths += [found for each in patterns for found in islice(glob.iglob(each, recursive=True), 100)]
    for word in job.script.args if job.script else ():
        paths += filter(None, {word, word.partition("=")[2]})
    return [Path(each) for each in paths if os.path.exists(each)]


def paths_outside_root(job: Job, allowed_modules: Collection[str] = ()) -> list[str]:
    """Return the names of data that is not among the project's files below the job's root.

    The Hub counts unless it is allowed, since this machine's token may open private datasets.
    """

    def is_outside(name: str) -> bool:
        if is_on_hub(name):
            return HUB_PERMISSION not in allowed_modules
        return not all(is_in_project(job.root, each) for each in (name, split_part(name)[0]))

    return [name for names in data_paths(job).values() for name in names if is_outside(name)]


def with_data_below_root(job: Job) -> Job:
    """Return the job for agents that read no data, but would refuse a path outside their root."""
    outside = paths_outside_root(job)
    moved = {
        key: Path(key, Path(names[0]).name.lstrip(".")).as_posix()
        for key, names in data_paths(job).items()
        if any(n in outside or Path(n).anchor or ".." in Path(n).parts for n in names)
    }
    return job.model_copy(update={"task": job.task and job.task.model_copy(update=moved)})
