"""Stores received samples on this machine's disk. No failure of the disk is an error."""

from __future__ import annotations

import hashlib
import mmap
import struct
import tempfile
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np

from coterie.data.pretrained.model_cache import (
    SAMPLES,
    cache_folder,
    mark_used,
    transfer_lock,
    trim_cache,
)
from coterie.machine.files.append_file import AppendFile, is_on_local_disk, spare_bytes

MAX_KEPT_BYTES = 50_000_000_000  # of all datasets together
MAX_COPIES = 16  # Each agent on a machine fills a copy of its own.
FILE_NAME = "samples.bin"
RECORD = struct.Struct("<QQ")  # the index and the size of the sample that follows


class _Positions:
    """Where each sample lies in a file. Forked DataLoader workers share this memory."""

    def __init__(self, num_samples: int) -> None:
        memory = mmap.mmap(-1, RECORD.size * num_samples)
        self._starts, self._sizes = np.frombuffer(memory, np.int64).reshape(2, num_samples)

    def __contains__(self, index: int) -> bool:
        return bool(self._starts[index] and self._sizes[index])

    def __getitem__(self, index: int) -> tuple[int, int]:
        return int(self._starts[index]), int(self._sizes[index])

    def __setitem__(self, index: int, position: tuple[int, int]) -> None:
        self._starts[index], self._sizes[index] = position

    @property
    def num_bytes(self) -> int:
        return int(self._sizes.sum()) + RECORD.size * int(np.count_nonzero(self._sizes))


class SampleFile:
    """The samples of one dataset in one file, which is only ever appended to."""

    def __init__(self, file: AppendFile, folder: Path, num_samples: int) -> None:
        self.is_full = False
        self._file = file
        self._folder = folder
        self._positions = _Positions(num_samples)

    def __contains__(self, index: int) -> bool:
        return index in self._positions

    def read(self, index: int) -> bytes | None:
        """Return a sample, or None if it is not here."""
        return self._read(self._positions, index)

    def write(self, samples: Mapping[int, bytes]) -> bool:
        """Store samples, and return False if the disk does not take them."""
        if self.is_full:
            return False
        parts = ((RECORD.pack(index, len(sample)), sample) for index, sample in samples.items())
        data = b"".join(part for record in parts for part in record)
        try:
            self.is_full = not self._has_room(len(data))
            if self.is_full:
                return False
            start = self._file.append(data)
        except OSError, ValueError:
            self.is_full = True
            return False
        for index, sample in samples.items():
            self._positions[index] = start + RECORD.size, len(sample)
            start += RECORD.size + len(sample)
        return True

    def close(self) -> None:
        """Close the file, which deletes it if it has no name."""
        self._file.close()

    def _has_room(self, num_bytes: int) -> bool:
        return num_bytes <= spare_bytes(self._folder)

    def _read(self, positions: _Positions, index: int) -> bytes | None:
        if index not in positions:
            return None
        start, num_bytes = positions[index]
        with suppress(OSError, ValueError):
            if len(sample := self._file.read(start, num_bytes)) == num_bytes:
                return sample
        positions[index] = 0, 0
        return None


class KeptFile(SampleFile):
    """A file that outlives the run. A sample of an earlier run counts only once it is confirmed."""

    def __init__(self, file: AppendFile, folder: Path, num_samples: int) -> None:
        super().__init__(file, folder, num_samples)
        self.resources = ExitStack()  # which keep other processes away from the file
        self._earlier = _Positions(num_samples)
        self._find_earlier(num_samples)

    def earlier(self, indices: Iterable[int]) -> dict[int, bytes]:
        """Return what earlier runs have stored, which may be outdated or damaged."""
        return {i: sample for i in indices if (sample := self._read(self._earlier, i)) is not None}

    def confirm(self, index: int) -> None:
        """Record that an earlier run's sample equals the source's."""
        self._positions[index] = self._earlier[index]

    def close(self) -> None:
        super().close()
        self.resources.close()

    def _find_earlier(self, num_samples: int) -> None:
        start = 0
        file_bytes = self._file.num_bytes
        while start + RECORD.size <= file_bytes:
            index, num_bytes = RECORD.unpack(self._file.read(start, RECORD.size))
            if index >= num_samples or not 0 < num_bytes <= file_bytes - start - RECORD.size:
                break
            self._earlier[index] = start + RECORD.size, num_bytes
            start += RECORD.size + num_bytes
        if 2 * self._earlier.num_bytes < start:  # Most of the file holds replaced samples.
            self._earlier = _Positions(num_samples)
            start = 0
        self._file.truncate(start)

    def _has_room(self, num_bytes: int) -> bool:
        if _kept_bytes() + num_bytes > MAX_KEPT_BYTES:
            trim_cache(SAMPLES, MAX_KEPT_BYTES - num_bytes)
        return _kept_bytes() + num_bytes <= MAX_KEPT_BYTES and super()._has_room(num_bytes)


def open_temporary(num_samples: int) -> SampleFile | None:
    """Open a file without a name, which no other user can open and which ends with the process."""
    for find_folder in (_private_folder, lambda: Path(tempfile.gettempdir())):
        with suppress(OSError, RuntimeError):  # A container's user may have no home.
            if is_on_local_disk(folder := find_folder()) and spare_bytes(folder) > 0:
                file = AppendFile(tempfile.TemporaryFile(buffering=0, dir=folder))  # noqa: SIM115
                return SampleFile(file, folder, num_samples)
    return None


def open_kept(name: str, identity: str, num_samples: int) -> KeptFile | None:
    """Open the file in which this dataset is kept for later runs, or return None if that fails."""
    stem = hashlib.sha256(identity.encode()).hexdigest()[:32]
    for number in range(MAX_COPIES):
        with suppress(OSError, RuntimeError, struct.error), ExitStack() as resources:
            folder = _private_folder() / f"{stem}-{number}"
            resources.enter_context(transfer_lock(folder).acquire(timeout=0))
            folder.mkdir(mode=0o700, exist_ok=True)
            mark_used(folder, f"{SAMPLES}/{name}")
            (folder / FILE_NAME).touch(mode=0o600)
            file = resources.enter_context((folder / FILE_NAME).open("r+b", buffering=0))
            kept = KeptFile(AppendFile(file), folder, num_samples)
            kept.resources = resources.pop_all()
            return kept
    return None


def _private_folder() -> Path:
    folder = cache_folder() / SAMPLES
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    folder.chmod(0o700)  # This fails if the folder belongs to another user.
    return folder


def _kept_bytes() -> int:
    return sum(path.stat().st_size for path in (cache_folder() / SAMPLES).glob(f"*/{FILE_NAME}"))
