"""Controls the OpenMP threads that torch and the CPU's kernels share."""

from __future__ import annotations

import ctypes
from contextlib import suppress

SOFT_PAUSE = 1


def release_workers() -> None:
    """End the calling thread's idle workers, which its next parallel operator starts again.

    With more workers than cores, GNU's runtime lets all of them sleep between two operators.
    """
    with suppress(AttributeError, OSError, TypeError):  # This build of torch has another pool.
        runtime = ctypes.CDLL(None)
        if runtime.omp_get_max_threads() > 1:  # A forked process would wait for its parent's.
            runtime.omp_pause_resource_all(SOFT_PAUSE)
