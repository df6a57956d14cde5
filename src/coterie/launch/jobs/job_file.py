"""Chooses a name for a job that a command has created, and saves it as a job file."""

from __future__ import annotations

import itertools
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.config.run_names import run_name_like
from coterie.errors import JobError

if TYPE_CHECKING:
    from coterie.data.files.sources import DataSource


def write_numbered_job(values: dict[str, Any], overrides: Sequence[str]) -> Path:
    """Write NAME.yaml, or NAME-2.yaml and so on if a file with other content has that name."""
    from coterie.config.job import parse_job
    from coterie.config.overrides import with_overrides
    from coterie.config.template import job_text, write_values
    from coterie.config.yaml_io import read_yaml

    changed = with_overrides(values, overrides)
    name = parse_job(changed, " with --set ".join(("The job", *overrides))).name
    for number in itertools.count(1):
        path = Path(f"{name}.yaml" if number == 1 else f"{name}-{number}.yaml")
        if not os.path.lexists(path):
            write_values(path, changed, (), "")
            break
        if _values_in(path) == read_yaml(job_text(path.name, changed), path.name):
            break
    return path


def job_name(data: Path | DataSource) -> str:
    """Return a valid run name that resembles the name of a file or folder.

    >>> job_name(Path("data/My people (2).csv")), job_name(Path("表.csv"))
    ('My-people-2', '表')
    """
    from coterie.data.files.sources import DataSource

    source = DataSource.of(data)
    stem = source.path.resolve().name if source.is_image_folder() else source.stem
    return run_name_like(stem)


def _values_in(path: Path) -> dict[str, Any]:
    from coterie.config.yaml_io import read_mapping

    with suppress(JobError):
        return read_mapping(path, "job") if path.is_file() else {}
    return {}
