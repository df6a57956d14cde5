"""Maps files into memory, so that only the pages that are read take any."""

from __future__ import annotations

import ctypes
import mmap
import threading
import weakref
from pathlib import Path

import torch
from torch import Tensor

_mappings: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()
_lock = threading.Lock()


def map_file(path: Path, num_bytes: int) -> Tensor:
    """Return a file's bytes, which must not be changed. The mapping ends with their last view.

    Unlike `mmap.mmap`, this keeps no file open, and a model can have a thousand files.
    """
    content = torch.from_file(str(path), False, num_bytes, dtype=torch.uint8, device="cpu")
    with _lock:
        _mappings.add(content.untyped_storage())
    return content


def release_mapped_pages() -> None:
    """Give back the pages of all mapped files. Those that are used again are read again."""
    if not hasattr(mmap, "MADV_DONTNEED"):  # Windows
        return
    with _lock:
        for storage in [*_mappings]:
            address, size = ctypes.c_void_p(storage.data_ptr()), ctypes.c_size_t(storage.nbytes())
            ctypes.CDLL(None).madvise(address, size, mmap.MADV_DONTNEED)
