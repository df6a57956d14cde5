"""Maps files into memory, so that only the pages that are read take any."""

from __future__ import annotations

import ctypes
import mmap
import tempfile
import threading
import weakref
from collections.abc import Sequence
from pathlib import Path

import torch
from torch import Tensor

ALIGNMENT_BYTES = 64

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


def file_backed(tensors: Sequence[Tensor], folder: Path) -> Sequence[Tensor]:
    """Return tensors as views of a mapped temporary file, or unchanged if none can be written."""
    with _lock:
        if all(each.untyped_storage() in _mappings for each in tensors):
            return tensors
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=folder) as file:
            starts = []
            for each in tensors:
                starts.append(file.tell())
                file.write(each.contiguous().view(-1).view(torch.uint8).numpy().data)
                file.write(bytes(-file.tell() % ALIGNMENT_BYTES))
            file.flush()
            content = map_file(Path(file.name), file.tell())
    except OSError, RuntimeError:
        return tensors
    return [
        content[start : start + each.nbytes].view(each.dtype).view(each.shape)
        for start, each in zip(starts, tensors, strict=True)
    ]


def release_pages(mapping: mmap.mmap) -> None:
    """Give back the pages of one mapped file. Windows does so only when it needs them."""
    if hasattr(mmap, "MADV_DONTNEED"):
        mapping.madvise(mmap.MADV_DONTNEED)


def release_mapped_pages() -> None:
    """Give back the pages of all mapped files. Those that are used again are read again."""
    if not hasattr(mmap, "MADV_DONTNEED"):  # Windows
        return
    with _lock:
        for storage in [*_mappings]:
            address, size = ctypes.c_void_p(storage.data_ptr()), ctypes.c_size_t(storage.nbytes())
            ctypes.CDLL(None).madvise(address, size, mmap.MADV_DONTNEED)
