"""Remembers which samples the parties of a federation have trained on, across resumes and branches.

The owner's run folder records its own chats and the samples of simulated guests. A real guest keeps
its record on its own machine, under an ID that a run shares with the runs that start from it.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from coterie.data.samples.split_record import SplitRecord
from coterie.errors import JobError
from coterie.machine.files.atomic_file import atomic_write
from coterie.machine.host.identity import config_folder

HISTORY_FILE = "federation.hashes"
LINEAGE_FILE = "lineage.txt"


@dataclass
class SplitHistory:
    """The earlier splits and the new ones. `fraction` is the one that all of them have held out."""

    earlier: SplitRecord = field(default_factory=lambda: SplitRecord(fraction=1.0))
    splits: list[SplitRecord] = field(default_factory=list)

    @classmethod
    def read(cls, paths: Iterable[Path]) -> SplitHistory:
        """Combine the records in those files that exist."""
        return cls(cls(splits=[*filter(None, map(SplitRecord.read, paths))]).record())

    def record(self) -> SplitRecord:
        """Return one record of all splits."""
        parts = [self.earlier, *self.splits]
        trained = np.concatenate([each.trained for each in parts])
        held = np.concatenate([each.held for each in parts])
        fraction = min(each.fraction for each in parts)
        return SplitRecord().updated(SplitRecord(trained, held, fraction))


@dataclass
class OwnerHistory(SplitHistory):
    """The splits on the owner's machine."""

    lineage_id: str = field(default_factory=lambda: secrets.token_hex(8))
    # A run that has trained on all samples of the simulated guests, and so has recorded none.
    unsplit_run: Path | None = None

    @classmethod
    def after(cls, run: Path) -> OwnerHistory:
        """Return the history that a run passes on."""
        history = cls(SplitHistory.read([run / HISTORY_FILE]).earlier)
        with suppress(FileNotFoundError):
            return replace(history, lineage_id=(run / LINEAGE_FILE).read_text("utf-8"))
        return history

    def write(self, run: Path) -> None:
        """Store the history in a run's folder."""
        if len((record := self.record()).trained):
            _write(record, run / HISTORY_FILE)
        if not (run / LINEAGE_FILE).exists():
            with atomic_write(run / LINEAGE_FILE) as partial:
                partial.write_text(self.lineage_id, "utf-8")


class GuestHistory:
    """A real guest's record, in its run folder and in the user's configuration folder.

    Other keys give the guest another run folder, and the home of a container may be temporary.
    """

    def __init__(self, folder: Path, lineage_id: str, guest: str) -> None:
        digest = hashlib.sha256(repr((lineage_id, guest)).encode()).hexdigest()[:16]
        self._own = folder / f"split-{digest}.hashes"
        self._shared = config_folder() / "splits" / self._own.name if lineage_id else None
        paths: Sequence[Path] = [*folder.glob("split-*.hashes")]
        if self._shared is not None:
            paths = [*paths, self._shared, *folder.parent.glob(f"*/{self._own.name}")]
        self.history = SplitHistory.read(filter(_is_readable, paths))

    def write(self) -> None:
        """Store the history. Call this before any training."""
        record = self.history.record()
        _write(record, self._own)
        if self._shared is not None:
            with suppress(OSError):
                self._shared.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
                record.write(self._shared)


def _is_readable(path: Path) -> bool:
    with suppress(OSError):  # The home may belong to another user.
        return path.is_file()
    return False


def _write(record: SplitRecord, path: Path) -> None:
    stored = SplitRecord.read(path)
    if stored and (len(stored.trained), stored.fraction) == (len(record.trained), record.fraction):
        return
    try:
        record.write(path)
    except OSError as error:
        raise JobError(
            f"Cannot record the training samples in {path}: {error.strerror}. Free some space, or "
            "choose another folder with --runs."
        ) from None
