"""Checks the names of files that come from other machines."""

from __future__ import annotations

import os
import re

# Windows reads a colon as a drive or a stream, and drops the dots and spaces at the end of a part.
_SPECIAL_ON_WINDOWS = re.compile(r"[\\:]|[. ](/|$)")


def stays_in_folder(name: str) -> bool:
    """Return whether `folder / name` lies below any folder, and has that very name on this system.

    The parts of a name are separated by slashes. The disk is not read, so a caller that writes into
    a user's folder must also look for symbolic links.

    >>> [stays_in_folder(name) for name in ("step-5/model.pt", "../model.pt", "/model.pt")]
    [True, False, False]
    """
    if "\0" in name:
        return False
    if os.name == "nt" and _SPECIAL_ON_WINDOWS.search(name):
        return False
    return all(part not in ("", ".", "..") for part in name.split("/"))
