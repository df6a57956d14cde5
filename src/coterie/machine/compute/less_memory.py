"""Repeats a computation that has run out of memory."""

from __future__ import annotations

import gc
import traceback
from collections.abc import Callable

from coterie.machine.compute.torch_device import empty_cache, is_out_of_memory


class SampleTooLarge(MemoryError):
    """Not even one sample fits into memory. The message names the remedies."""


def with_less_memory[T](compute: Callable[[], T], reduce: Callable[[], bool]) -> T:
    """Call `compute` until it fits. `reduce` prepares the next try, or returns False to give up.

    >>> sizes = [1, 1 << 60]
    >>> len(with_less_memory(lambda: bytes(sizes[-1]), lambda: bool(sizes.pop())))
    1
    """
    while True:
        try:
            return compute()
        except Exception as error:
            if not is_out_of_memory(error):
                raise
            traceback.clear_frames(error.__traceback__)  # Their variables hold the memory.
            if not reduce():
                raise
        gc.collect()
        empty_cache()
