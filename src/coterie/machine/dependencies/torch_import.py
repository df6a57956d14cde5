"""Prepares and imports torch for a process that will train, without work that it does not need."""

from __future__ import annotations

import ctypes
import gc
import importlib
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

KERNEL_SETTING = Path("/sys/kernel/mm/transparent_hugepage/enabled")
TORCH_VARIABLE = "THP_MEM_ALLOC_ENABLE"
LARGE_BLOCK_BYTES = 31 << 20  # glibc adapts to blocks of up to 32 MiB.
M_TRIM_THRESHOLD, M_TOP_PAD, M_MMAP_MAX = -1, -2, -4
THREAD_HEAP_BYTES = 64 << 20  # Other threads than the main one allocate in heaps of this size.
RARE_COLLECTION_OBJECTS = 200_000


def import_torch(*users: str) -> None:
    """Import torch and the modules in `users` quickly, unless torch is already being imported.

    Their objects live as long as the process, so they are frozen. Otherwise the garbage collector
    would scan them during the import, during training and for about a second at exit.
    """
    if "torch" in sys.modules or not gc.isenabled():
        return
    gc.disable()
    try:
        from coterie.machine.dependencies.torch_internals import defer_compiler

        defer_compiler()
        for name in users:
            importlib.import_module(name)
        gc.freeze()
    finally:
        gc.enable()


@contextmanager
def rare_collections() -> Iterator[None]:
    """Collect garbage rarely, in a block that imports large libraries as it needs them."""
    thresholds = gc.get_threshold()
    gc.set_threshold(RARE_COLLECTION_OBJECTS)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


def allow_cpu_fallback() -> None:
    """Let operators that Apple's GPUs lack run on the CPU. Call this before importing torch."""
    if sys.platform == "darwin":
        os.environ.setdefault("PYTORCH_ENABLE_MPS_FALLBACK", "1")


def request_huge_pages(setting: Path = KERNEL_SETTING) -> None:
    """Enable huge pages for this process and its children. Call this before importing torch.

    The C library maps each tensor above 32 MiB anew, so a step of a language model touches hundreds
    of thousands of fresh pages of 4 KiB.
    """
    with suppress(OSError):  # not Linux, or a kernel without them
        if "[madvise]" in setting.read_text():
            os.environ.setdefault(TORCH_VARIABLE, "1")


def reuse_freed_memory() -> None:
    """Make glibc keep up to 62 MiB of freed memory, so that a step reuses the last step's pages.

    glibc keeps twice the size of the largest block that has been freed, unless the user has set
    its thresholds (see `man mallopt`). A small CNN frees more than that in each step, and would
    spend a fifth of its time on page faults.
    """
    bytes(LARGE_BLOCK_BYTES)


def keep_freed_memory() -> None:
    """Make glibc keep up to 2 GiB of freed memory, unless the user has configured it.

    A large CNN frees its activations in each step, and would spend a quarter of its time on page
    faults to get them back. So would the thread of an exchange, because glibc unmaps its empty
    heaps whatever the threshold, unless the padding is as large as one of them.
    """
    is_configured = any(name.startswith(("MALLOC_", "GLIBC_TUNABLES")) for name in os.environ)
    if sys.platform == "linux" and not is_configured:
        with suppress(AttributeError):  # Other C libraries may lack the function.
            ctypes.CDLL(None).mallopt(M_TRIM_THRESHOLD, 2**31 - 1)
            ctypes.CDLL(None).mallopt(M_MMAP_MAX, 0)
            ctypes.CDLL(None).mallopt(M_TOP_PAD, THREAD_HEAP_BYTES)
