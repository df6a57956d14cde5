"""Imports ONNX Runtime without its telemetry."""

from __future__ import annotations

import functools
import os
from typing import Any


@functools.cache
def import_onnxruntime() -> Any:
    """Return the module. Its official builds send usage data unless that is switched off."""
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
    import onnxruntime

    onnxruntime.disable_telemetry_events()  # The program may have imported it earlier.
    return onnxruntime
