"""Matches a resumed batch job with the attempts of earlier releases.

Releases up to 0.22 stored the names, sizes and dates of the model's files in place of their digest.
Releases up to 0.23 stored the run's task with its former module paths.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from coterie.migrations.jobs import migrate_job

FILES = "the model's files"
TASK = "the run's task"


def resumed_identity(
    identity: dict[str, Any], stamps: list[Any], attempts: Sequence[str]
) -> tuple[dict[str, Any], bool]:
    """Return the identity under which a job's rows are stored, and whether it proves its model.

    An attempt of an earlier release proves nothing if only the sizes of the files still agree.

    >>> earlier = json.dumps({FILES: [[["net", 8, 100]], []]})
    >>> resumed_identity({FILES: "sha256:0"}, [[["net", 8, 200]], []], [earlier])
    ({"the model's files": [[['net', 8, 100]], []]}, False)
    """
    for task in (json.loads(each).get(TASK) for each in attempts):
        if _is_same_task(task, identity.get(TASK)):
            identity = identity | {TASK: task}
    options = [identity, identity | {FILES: stamps}]
    for files in (json.loads(each).get(FILES) for each in attempts):
        if isinstance(files, list) and _sizes(files) == _sizes(stamps):
            options.append(identity | {FILES: files})
    stored = (each for each in options if json.dumps(each, default=str) in attempts)
    # Without a match, the last option lets the error name only what else has changed.
    found = next(stored, options[-1] if options[2:] else identity)
    return found, found in options[:2]


def _is_same_task(stored: object, current: object) -> bool:
    if not (isinstance(stored, dict) and isinstance(current, dict)):
        return False
    unstated = {"balance_version": 1, "space_version": 1}
    return bool(unstated | migrate_job({"task": stored})["task"] == unstated | current)


def _sizes(stamps: list[Any]) -> list[Any]:
    return [[stamp[:2] for stamp in group] for group in stamps]
