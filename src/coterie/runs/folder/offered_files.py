"""Lists the files that a joined machine can fetch from the run when its script reads them."""

from __future__ import annotations

import io
import json
import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from coterie.machine.files.atomic_file import atomic_write
from coterie.machine.files.own_status import own_lstat

OFFERED_FILE = "offered.json"  # beside the records


class Offered(NamedTuple):
    """A version of a file that another machine has written."""

    version: str
    num_bytes: int
    mtime_ns: int
    own_stamp: str  # of this machine's file with that name. The offer is void once that changes.
    target: str = ""  # of a link
    problem: str = ""  # why this machine cannot get it
    is_needless: bool = False  # This machine has an equal file, which the run has not written.

    @property
    def mtime_s(self) -> float:
        """The time of the last change, rounded as in `os.stat`."""
        whole_s, rest_ns = divmod(self.mtime_ns, 10**9)
        return whole_s + rest_ns * 1e-9


class OfferedFiles:
    """The list that an agent writes, and that its scripts consult at each access to a file."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / OFFERED_FILE
        self._cache: tuple[object, dict[str, Offered]] = None, {}

    def all(self) -> Mapping[str, Offered]:
        """Return the offers by name. The result is the same object until they change."""
        try:
            status = own_lstat(self._path)
            if (key := (status.st_ino, status.st_mtime_ns)) != self._cache[0]:
                with io.FileIO(self._path) as file:
                    stored = json.loads(file.readall())
                self._cache = key, {name: Offered(*fields) for name, fields in stored.items()}
        except FileNotFoundError, NotADirectoryError, ValueError:
            return {}
        return self._cache[1]

    def replace(self, offers: Mapping[str, Offered]) -> None:
        """Replace all offers."""
        if offers != self.all():
            with atomic_write(self._path) as partial:
                partial.write_text(json.dumps(offers), "ascii")
                os.utime(partial, ns=(now_ns := time.time_ns(), now_ns))  # File times are coarse.
