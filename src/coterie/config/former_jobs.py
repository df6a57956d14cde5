"""Backward compatibility for job files that were generated from a dataset."""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from coterie.config.run_names import run_name_like
from coterie.config.yaml_io import read_mapping
from coterie.errors import JobError


def ascii_name(stem: str) -> str:
    """Return the name that releases before 0.13 gave to the job for a data file."""
    return re.sub(r"[^A-Za-z0-9_]+", "-", stem).strip("-_")[:56] or "model"


def current_path(path: Path) -> Path:
    """Resolve an old ASCII path to its run or job file, if it is missing and unambiguous."""
    if os.path.lexists(path):
        return path
    names = {each: name for each in path.parent.glob("*[! -~]*") if (name := _name_from_data(each))}
    found = [p for p, name in names.items() if p.name.replace(name, ascii_name(name)) == path.name]
    former = [ascii_name(name) for name in {*names.values()}]
    if len(found) != 1 or former.count(ascii_name(names[found[0]])) > 1:
        return path
    _warn_once(f"{path} is now called {found[0]}, after its data. Use that name instead.")
    return found[0]


def _name_from_data(path: Path) -> str:
    with suppress(JobError, OSError, KeyError, TypeError):
        job = read_mapping(path if path.suffix == ".yaml" else path / "job.yaml", "job")
        name: str = job["name"]
        if any(name in run_name_like(part) for part in str(job["task"]["train"]).split("/")):
            return name
    return ""


def hash_federated_ids(job: dict[str, Any]) -> None:
    """Switch the ID columns of a federated job to hashing, so that guests never see the IDs."""
    match job:
        case {"federation": federation, "task": {"columns": [*columns]}} if federation is not None:
            for column in columns:
                if isinstance(column, dict) and column.get("factors"):
                    column.update(type="category", factors=None, categories=None, buckets=None)
                    _warn_once(
                        f"The IDs of {column.get('name')!r} are hashed, so that guests do not "
                        "receive them. Remove `factors` and `categories` from that column."
                    )


@cache
def _warn_once(text: str) -> None:
    print(f"warning: {text}", file=sys.stderr)
