"""Sixteen ways to corrupt a guest's update on the wire."""

from __future__ import annotations

import json
import math

import numpy as np

from coterie.types import Layout

BAD_REPLIES = (
    *("NaN", "one NaN", "infinity", "1e30", "sign flip x1000"),
    *("weight 1e12", "weight -900", "weight NaN", "unchanged"),
    *("wrong shape", "broadcastable", "missing key", "no weight"),
    *("float64", "strings", "extra metric"),
)


def spoil(kind: str, honest: bytes, layout: Layout) -> bytes:
    """Corrupt an encoded update. Other messages are returned unchanged."""
    line, _, payload = honest.partition(b"\n")
    header, values = json.loads(line), np.frombuffer(payload, "<f4")
    if header["kind"] != "update":
        return honest
    first, *others = layout.shapes
    shorter = Layout(layout.names[:-1], layout.shapes[:-1])
    header |= {
        "weight 1e12": {"num_samples": 10**12},
        "weight -900": {"num_samples": -900},
        "weight NaN": {"num_samples": math.nan},
        "wrong shape": {"layout": Layout(layout.names, ((math.prod(first),), *others)).digest},
        "missing key": {"layout": shorter.digest},
        "extra metric": {"scores": {"surprise": 1.0}},
    }.get(kind, {})
    if kind == "no weight":
        del header["num_samples"]
    values = {
        "NaN": np.full_like(values, np.nan),
        "one NaN": np.append(values[:-1], np.float32("nan")),
        "infinity": np.full_like(values, np.inf),
        "1e30": np.full_like(values, 1e30),
        "sign flip x1000": values * np.float32(-1000),
        "unchanged": np.zeros_like(values),
        "broadcastable": values[:1],
        "missing key": values[: shorter.size],
        "float64": values.astype("<f8"),
        "strings": np.full(values.shape, "text"),
    }.get(kind, values)
    return json.dumps(header).encode() + b"\n" + values.tobytes()
