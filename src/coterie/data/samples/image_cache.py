"""Keeps prepared images on disk, so that each file is decoded once for all epochs and runs.

An entry is named by the digest of its image file, so a renamed file is found and a changed one is
not. It holds the pixels, followed by their checksum.
"""

from __future__ import annotations

import os
import shutil
import threading
import time
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from coterie.data.pretrained.model_cache import NAME_FILE, mark_used
from coterie.errors import JobError
from coterie.machine.compute.memory_limit import parse_size
from coterie.machine.files.cache_space import IMAGES, NO_SPACE, cache_folder, num_free_files
from coterie.machine.files.eviction import CacheEntry, evict_oldest
from coterie.runs.folder.written_files import JOB_CACHE_VARIABLE

LIMIT_VARIABLE = "COTERIE_IMAGE_CACHE"
DEFAULT_LIMIT_BYTES = 20 << 30
RESERVE_BYTES = 2 << 30  # of free disk space, which checkpoints need more than a cache does
RESERVE_FILES = 2000
CHECKSUM_BYTES = 4
BLOCK_BYTES = 4096  # A file takes whole blocks of the disk.
NUM_PORTIONS = 16  # Other processes also write, so each takes its room in portions of the limit.
CLOCK_MARGIN_S = 2.0  # File systems round the time of a file.


def image_cache_limit_bytes() -> int:
    """Return the size limit that the user has chosen for the cache, or the default one."""
    chosen = os.environ.get(LIMIT_VARIABLE, "").strip()
    if chosen.lower() in ("off", "0", "false", "no"):
        return 0
    try:
        return parse_size(chosen) if chosen else DEFAULT_LIMIT_BYTES
    except ValueError, JobError:
        raise JobError(
            f"{LIMIT_VARIABLE} is {chosen!r:.40}, which is not a size of at least 1MB. Set it to "
            "a size such as 50GB, or to `off`."
        ) from None


class ImageCache:
    """The prepared images of one size. Several threads and processes may use it at once.

    When the cache is full, images that this run has not used make room, the oldest first. After
    that it keeps what it has, because every epoch would replace the rest before using them again.

    Args:
        name: The name that `coterie cache` shows.
        version: A folder name that differs whenever the same file would give other pixels.
        image_bytes: The size of one prepared image.
        limit_bytes: The limit for the prepared images of all sizes together.
    """

    def __init__(self, name: str, version: str, image_bytes: int, limit_bytes: int) -> None:
        self._name = name
        self._folder = Path(os.environ.get(JOB_CACHE_VARIABLE) or cache_folder(), IMAGES, version)
        self._image_bytes = image_bytes
        self._entry_bytes = _on_disk(image_bytes + CHECKSUM_BYTES)
        self._limit_bytes = limit_bytes
        self._opened_s = time.time() - CLOCK_MARGIN_S
        self._num_allowed = 0  # the images that may be written before the disk is checked again
        self._is_full = False
        self._lock = threading.Lock()

    def read(self, digest: bytes, is_checked: bool = False) -> bytearray | None:
        """Return an image's pixels, or None if they are missing or damaged.

        With `is_checked`, the caller has read or written this entry before.
        """
        if not self._limit_bytes:
            return None
        path = self._path(digest)
        data = bytearray(self._image_bytes + CHECKSUM_BYTES)
        try:
            with open(path, "rb", buffering=0) as file:
                if file.readinto(data) != len(data):
                    return None
        except OSError:
            return None
        checksum = data[self._image_bytes :]
        del data[self._image_bytes :]
        if is_checked:
            return data
        if checksum != _checksum(digest, data):
            return None
        with suppress(OSError):
            os.utime(path)
        return data

    def write(self, digest: bytes, pixels: bytearray) -> bool:
        """Store an image's pixels, and return False if the limit or the disk leaves no room."""
        try:
            if not self._take_room():
                return False
            with _new_file(self._path(digest)) as file:
                file.write(pixels + _checksum(digest, pixels))
        except FileNotFoundError:  # The cache was cleared, and the next image creates it again.
            self._num_allowed = 0
            return False
        except OSError as error:
            self._stop_writing(is_over_quota=error.errno in NO_SPACE)
            return False
        return True

    def _stop_writing(self, is_over_quota: bool) -> None:
        with self._lock:
            was_full = self._is_full
            self._is_full = True
            if is_over_quota and not was_full:  # The reserve was not really free.
                evict_oldest(_entries(self._folder.parent), os.unlink, RESERVE_BYTES, RESERVE_FILES)

    def _path(self, digest: bytes) -> str:
        name = digest.hex()
        return f"{self._folder}{os.sep}{name[:2]}{os.sep}{name}"

    def _take_room(self) -> bool:
        with self._lock:
            if self._num_allowed <= 0 and not self._is_full:
                self._num_allowed = self._make_room()
                self._is_full = self._num_allowed <= 0
            if self._is_full:
                return False
            self._num_allowed -= 1
            return True

    def _make_room(self) -> int:
        """Delete old images until a portion of new ones fits, and return how many of those do."""
        if not self._limit_bytes:
            return 0
        root = self._folder.parent
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        mark_used(self._folder, self._name)
        used_bytes = sum(size for _, size, _ in _entries(root))
        free_bytes = shutil.disk_usage(root).free - RESERVE_BYTES
        room_bytes = min(self._limit_bytes - used_bytes, free_bytes)
        num_files = num_free_files(root) - RESERVE_FILES
        num_wanted = max(1, self._limit_bytes // NUM_PORTIONS // self._entry_bytes)
        lacking_bytes = num_wanted * self._entry_bytes - room_bytes
        if lacking_bytes > 0 or num_files < num_wanted:
            old = (entry for entry in _entries(root) if entry[0] < self._opened_s)
            freed_bytes, num_freed = evict_oldest(
                old, os.unlink, lacking_bytes, num_wanted - num_files
            )
            room_bytes += freed_bytes
            num_files += num_freed
        return min(num_wanted, room_bytes // self._entry_bytes, num_files)


def _new_file(path: str) -> BinaryIO:
    """Create a file that has no other writer, so that it is complete once it has its full size."""
    try:
        return open(path, "xb")
    except FileNotFoundError:
        Path(path).parent.mkdir(exist_ok=True)
    except FileExistsError:
        os.unlink(path)
    return open(path, "xb")


def _entries(root: Path) -> Iterator[CacheEntry[str]]:
    """Yield the last use, the size on disk and the path of each image below a folder."""
    for folder, _, names in os.walk(root):
        if Path(folder) == root:  # Only lock files lie here.
            continue
        for name in names:
            if name != NAME_FILE:
                with suppress(OSError):
                    status = os.stat(path := os.path.join(folder, name))
                    yield status.st_mtime, _on_disk(status.st_size), path


def _on_disk(num_bytes: int) -> int:
    return -(-num_bytes // BLOCK_BYTES) * BLOCK_BYTES


def _checksum(digest: bytes, pixels: bytearray) -> bytes:
    return zlib.crc32(pixels, zlib.crc32(digest)).to_bytes(CHECKSUM_BYTES)
