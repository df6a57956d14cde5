"""Reads the reports of machines that allow file names which this one does not, such as `a:b`."""

from __future__ import annotations

import json
from contextlib import suppress

from coterie.cluster.workspaces.messages import Status, is_valid_name

# These are fields of a `Status` and of its `Findings`.
LISTS_OF_NAMES = ("unsent", "absent", "listed", "appended", "updated")


def decode_status(body: bytes) -> tuple[Status, set[str]]:
    """Return a report without the names that are invalid here, and those of them with a backslash.

    A job from Windows means a folder by a backslash, whereas Linux and macOS take it for a part of
    the file's name. Such a job has therefore used another file than it does at home.
    """
    invalid: set[str] = set()
    with suppress(AttributeError, TypeError, ValueError):  # `decode` reports a malformed message.
        status = json.loads(body)
        for fields in (status, status.get("findings", {})):
            for key in fields.keys() & LISTS_OF_NAMES:
                invalid |= {name for name in fields[key] if not is_valid_name(name)}
                fields[key] = [name for name in fields[key] if name not in invalid]
        body = json.dumps(status).encode()
    return Status.decode(body), {name for name in invalid if "\\" in name}
