"""Reads files that a running job may change at any moment.

Windows normally refuses to rename or delete a file that is open, or to write to one that is being
copied. A job would then fail only because Coterie has looked at its output.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from typing import BinaryIO

from coterie.machine import windows


def open_shared(path: Path) -> BinaryIO:
    """Open a file for reading, and let other processes still write, rename or delete it."""
    if sys.platform == "win32":
        return open(windows.open_shared(path), "rb")
    return path.open("rb")


def copy_shared(source: Path, target: Path) -> None:
    """Copy a file with its time and permissions, while other processes may still change it."""
    if sys.platform == "win32":
        with open_shared(source) as original, target.open("wb") as copy:
            shutil.copyfileobj(original, copy)
        shutil.copystat(source, target)
    else:
        shutil.copy2(source, target)
