"""Where the cache is, and how it gives way to the files of a run."""

from __future__ import annotations

import errno
import os
import shutil
import sys
from contextlib import suppress
from pathlib import Path

IMAGES = "images"  # the part of the cache that can be deleted while runs use it
NO_SPACE = (errno.ENOSPC, errno.EDQUOT)


def cache_folder() -> Path:
    """Return the folder of the cache, which follows HF_HOME and HF_ASSETS_CACHE."""
    try:
        from huggingface_hub import constants
    except ImportError:
        home = os.environ.get("HF_HOME") or Path.home() / ".cache" / "huggingface"
        return Path(os.environ.get("HF_ASSETS_CACHE") or Path(home, "assets"), "coterie")
    return Path(constants.HF_ASSETS_CACHE, "coterie")


def num_free_files(folder: Path) -> int:
    """Return how many more files a folder's file system takes, as far as it tells."""
    if sys.platform == "win32":
        return sys.maxsize
    status = os.statvfs(folder)
    return status.f_favail if status.f_files else sys.maxsize


def drop_cached_images(full_folder: Path) -> bool:
    """Delete the prepared images if they share a folder's disk, and return whether it had any.

    A user's quota is invisible until a write fails, so no reserve can always leave enough room.
    """
    with suppress(OSError):
        images = cache_folder() / IMAGES
        if images.stat().st_dev == full_folder.stat().st_dev:
            shutil.rmtree(images, ignore_errors=True)
            return True
    return False
