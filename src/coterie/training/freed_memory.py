"""Returns freed memory to the operating system."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import psutil

from coterie.machine.resources import memory_available_bytes

LARGE_RETURN_FACTOR = 2  # of the gradients' bytes: most of so much were activations
NUM_LARGE_RETURNS = 2  # the first may be of what was built or measured before
SPARE_FACTOR = 8  # of the gradients' bytes: room for all flat vectors of any strategy


@dataclass
class FreedGradients:
    """Returns the memory of a model's gradients after a step, where that is worth its cost.

    That of activations goes with it, and the next step has to map it again. Where they are the
    larger part, this takes a tenth of the step; so it is all kept, while there is memory to spare.
    """

    num_bytes: int
    _num_large_returns: int = 0

    def give_back(self) -> None:
        """Call once the gradients are freed."""
        is_costly = self._num_large_returns >= NUM_LARGE_RETURNS
        if is_costly and memory_available_bytes() > SPARE_FACTOR * self.num_bytes:
            return
        before_bytes = _resident_bytes()
        return_freed_memory()
        if before_bytes - _resident_bytes() > LARGE_RETURN_FACTOR * self.num_bytes:
            self._num_large_returns += 1


def return_freed_memory() -> None:
    """Return what freed tensors took, where the C library would keep it.

    glibc keeps blocks below 32 MiB for later ones of their kind, and maps each larger one anew: the
    memory of a model's gradients never serves a flat vector of that model.
    """
    if (trim := _malloc_trim()) is not None:
        trim(0)


def _resident_bytes() -> int:
    return int(psutil.Process().memory_info().rss)


@cache
def _malloc_trim() -> Callable[[int], int] | None:
    return getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None
