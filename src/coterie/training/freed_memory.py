"""Returns freed memory to the operating system."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import psutil

from coterie.machine.resources import memory_available_bytes

LARGE_RETURN_FACTOR = 2  # above this multiple of the gradients, most were activations
NUM_LARGE_RETURNS = 2  # the first may come from building or profiling the model
SPARE_FACTOR = 8  # this multiple of the gradients holds any strategy's vectors


@dataclass
class FreedGradients:
    """Returns the memory of a model's gradients to the system after a step, if that pays off.

    The memory of the activations is returned with it, and the next step has to map it again. If the
    activations are the larger part, this costs a tenth of the step, so the memory is kept as long
    as there is enough to spare.
    """

    num_bytes: int
    _num_large_returns: int = 0

    def give_back(self) -> None:
        """Return the memory. Call it after the gradients have been freed."""
        is_costly = self._num_large_returns >= NUM_LARGE_RETURNS
        if is_costly and memory_available_bytes() > SPARE_FACTOR * self.num_bytes:
            return
        before_bytes = _resident_bytes()
        return_freed_memory()
        if before_bytes - _resident_bytes() > LARGE_RETURN_FACTOR * self.num_bytes:
            self._num_large_returns += 1


def return_freed_memory() -> None:
    """Make the C library return the memory of freed tensors to the operating system.

    glibc keeps freed blocks below 32 MiB for reuse and maps each larger block anew. The memory of a
    model's gradients could therefore never be reused for a flat vector of that model.
    """
    if (trim := _malloc_trim()) is not None:
        trim(0)


def _resident_bytes() -> int:
    return int(psutil.Process().memory_info().rss)


@cache
def _malloc_trim() -> Callable[[int], int] | None:
    return getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None
