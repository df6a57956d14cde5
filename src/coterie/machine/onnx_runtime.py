"""Imports ONNX Runtime without its telemetry, and lets it share the cores with torch."""

from __future__ import annotations

import ctypes
import functools
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any


@functools.cache
def import_onnxruntime() -> Any:
    """Return the module. Its official builds send usage data unless that is switched off."""
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
    import onnxruntime

    onnxruntime.disable_telemetry_events()  # The program may have imported it earlier.
    return onnxruntime


@contextmanager
def without_torch_workers() -> Iterator[None]:
    """Keep this thread's torch operators off the other cores, where idle workers would spin.

    Unlike `torch.set_num_threads`, this does not affect threads that start in the meantime.
    """
    import torch

    num_threads = torch.get_num_threads()
    _set_openmp_threads(1)
    try:
        yield
    finally:
        _set_openmp_threads(num_threads)


def _set_openmp_threads(num_threads: int) -> None:
    with suppress(AttributeError, OSError, TypeError):  # This build of torch has another pool.
        ctypes.CDLL(None).omp_set_num_threads(num_threads)
