"""Chooses a name for a job that a command has created, and saves it as a job file."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from coterie.data.files.sources import DataSource


def write_numbered_job(values: dict[str, Any], overrides: Sequence[str]) -> Path:
    """Write NAME.yaml, or NAME-2.yaml and so on if a file with other content has that name."""
    from coterie.config.job import parse_job
    from coterie.config.overrides import with_overrides
    from coterie.config.template import job_text, write_values

    changed = with_overrides(values, overrides)
    name = parse_job(changed, " with --set ".join(("The job", *overrides))).name
    for number in itertools.count(1):
        path = Path(f"{name}.yaml" if number == 1 else f"{name}-{number}.yaml")
        if not os.path.lexists(path):
            write_values(path, changed, (), "")
            break
        if path.is_file() and path.read_bytes() == job_text(path.name, changed).encode():
            break
    return path


def job_name(data: Path | DataSource) -> str:
    """Return a valid run name that resembles the name of a file or folder.

    >>> job_name(Path("data/My people (2).csv")), job_name(Path("表.csv"))
    ('My-people-2', 'model')
    """
    from coterie.data.files.sources import DataSource

    source = DataSource.of(data)
    stem = source.path.resolve().name if source.is_dir() else source.stem
    return re.sub(r"[^A-Za-z0-9_]+", "-", stem).strip("-_")[:56] or "model"
