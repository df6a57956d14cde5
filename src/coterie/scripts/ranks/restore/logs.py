"""Sets a script's logs back to a snapshot, so that repeated steps do not add their lines twice."""

from __future__ import annotations

import hashlib
import itertools
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from coterie.scripts.files.write_watcher import current_watcher
from coterie.scripts.ranks.kept_files import KeptFiles

TAIL_BYTES = 4096  # by which a log is recognised
LINES = "lines"  # replaces the digest of a table, whose size is its number of lines


def log_ends() -> dict[str, list[Any]]:
    """Return the size of each of this rank's logs, and a digest of its last bytes."""
    ends: dict[str, list[Any]] = {}
    if (watcher := current_watcher()) is not None:
        for name in watcher.flush_logs():
            with suppress(OSError):
                num_bytes = (path := watcher.files.project / name).stat().st_size
                ends[name] = [num_bytes, _tail_digest(path, num_bytes)]
        for name in list(watcher.tables):
            ends[name] = [_num_lines(watcher.files.project / name), LINES]
    return ends


def rewind_logs(ends: Mapping[str, Sequence[Any]], kept_folder: Path) -> None:
    """Remove what only this run has added to its logs since a snapshot, and keep a copy of it."""
    if (watcher := current_watcher()) is None:
        return
    kept = KeptFiles(kept_folder, watcher.files.project)
    kept.begin_training()
    for name, (size, digest) in ends.items():
        with suppress(OSError):
            if watcher.files.own(name):
                watcher.add_log(name)
                path = watcher.files.project / name
                num_bytes = _bytes_of_lines(path, size) if digest == LINES else size
                is_longer = path.stat().st_size > num_bytes
                if is_longer and digest in (LINES, _tail_digest(path, num_bytes)):
                    kept.keep(path, will_change=True)
                    os.truncate(path, num_bytes)


def _num_lines(path: Path) -> int:
    with suppress(FileNotFoundError), path.open("rb") as file:
        return sum(1 for _ in file)
    return 0


def _bytes_of_lines(path: Path, num_lines: int) -> int:
    with path.open("rb") as file:
        return sum(map(len, itertools.islice(file, num_lines)))


def _tail_digest(path: Path, num_bytes: int) -> str:
    with path.open("rb") as file:
        start = file.seek(max(0, num_bytes - TAIL_BYTES))
        return hashlib.sha256(file.read(num_bytes - start)).hexdigest()[:16]
