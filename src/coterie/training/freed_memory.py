"""Returns freed memory to the operating system."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable
from functools import cache


def return_freed_memory() -> None:
    """Return what freed tensors took, where the C library would keep it.

    glibc keeps blocks below 32 MiB for later ones of their kind, and maps each larger one anew: the
    memory of a model's gradients never serves a flat vector of that model.
    """
    if (trim := _malloc_trim()) is not None:
        trim(0)


@cache
def _malloc_trim() -> Callable[[int], int] | None:
    return getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None
