"""Opens the workspaces of releases 0.17 to 0.23.

Until 0.22, they recorded no permissions, and on Windows they quoted the drive in a file's name, as
in `C%3A/project`. Such a job keeps its names, because they are also the names of the folders in its
workspace. Renaming those would break the absolute paths in its junctions and checkpoints.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

_QUOTED_DRIVE = re.compile(r"[A-Za-z]%3A(/|$)|%5C%5C")
_MODE_INDEX = 5  # in the list that describes an entry
# Release 0.23 has described these differences in notes. The others have kept their names.
_RENAMED_KINDS = {
    "newer_data": "newer",
    "newer_code": "newer",
    "service": "unobserved",
    "unsent_variable": "variable",
    "outdated": "outdated_input",
    "unchecked": "outdated_input",
}


def migrate_state(state: dict[str, Any], workspace: Path) -> dict[str, Any]:
    """Rename the kinds of differences, and fill in the present permissions where none are known."""
    differences: dict[str, dict[str, list[str]]] = {}
    for kind, machines in state.get("differences", {}).items():
        for machine, names in machines.items():
            known = differences.setdefault(_RENAMED_KINDS.get(kind, kind), {})
            known[machine] = [*known.get(machine, ()), *names]
    state = state | {"differences": differences}
    if os.name == "nt":  # Windows has none.
        return state
    initial = dict(state.get("initial", {}))
    for name, item in initial.items():
        # Release 0.23 has stored the missing permissions as null.
        if item[0] in ("file", "folder") and item[_MODE_INDEX:] in ([], [None]):
            with suppress(OSError):  # The job has deleted it.
                initial[name] = [*item[:_MODE_INDEX], os.lstat(workspace / name).st_mode & 0o777]
    return state | {"initial": initial}


def current_drive_name(first: str) -> str:
    """Return the first part of a stored name in its current form.

    >>> current_drive_name("C%3A"), current_drive_name("%5C%5Cnas%5Cmy%20data")
    ('C', '++nas+my data')
    """
    if not _QUOTED_DRIVE.match(first):
        return first
    return unquote(first).removesuffix(":").replace("\\", "+")


def name_in_job(name: str, job_folder: str) -> str:
    """Return a name in the form that the name of a stored job's working folder has.

    >>> name_in_job("D/data", "C%3A/project"), name_in_job("D/data", "C/project")
    ('D%3A/data', 'D/data')
    """
    if not _QUOTED_DRIVE.match(job_folder):
        return name
    first, slash, rest = name.partition("/")
    drive = f"{first}:" if len(first) == 1 else first.replace("+", "\\")
    return quote(drive, safe="") + slash + rest
