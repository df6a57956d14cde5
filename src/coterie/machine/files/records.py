"""Stores what has been measured in the user's cache, so that later commands can reuse it."""

from __future__ import annotations

import hashlib
import os
import time
from contextlib import suppress
from pathlib import Path

from coterie.machine.files.atomic_file import atomic_write

FOLDER_VARIABLE = "COTERIE_MEASUREMENTS"
MAX_AGE_S = 7 * 24 * 3600


def records_folder() -> Path | None:
    """Return the folder of the records, or None if they are turned off."""
    if chosen := os.environ.get(FOLDER_VARIABLE):
        return None if chosen.lower() in ("off", "0", "false", "no") else Path(chosen)
    try:
        cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    except RuntimeError:  # A container's user may have no home.
        return None
    return Path(cache, "coterie", "measurements")


def read_record(path: Path) -> str:
    """Return the text of a record, or "" if it is missing, damaged or old."""
    with suppress(OSError, ValueError):
        checksum, _, text = path.read_text(encoding="utf-8").partition("\n")
        if checksum == digest(path.name + text) and not _is_old(path):
            return text
    return ""


def write_record(path: Path, text: str) -> None:
    """Store a record and delete old ones of its kind, if the folder can be written."""
    with suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(path) as temporary:
            temporary.write_text(f"{digest(path.name + text)}\n{text}", encoding="utf-8")
        for old in filter(_is_old, path.parent.glob(f"*{path.suffix}")):
            old.unlink()


def digest(text: str) -> str:
    """Return a hash of a text that can be used as the name of a file."""
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:32]


def _is_old(path: Path) -> bool:
    return abs(time.time() - path.stat().st_mtime) > MAX_AGE_S
