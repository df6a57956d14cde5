"""Parses and formats Kubernetes quantities, such as 500m and 4Gi."""

from __future__ import annotations

import math
import re

from coterie.errors import JobError

MIB, GIB = 1 << 20, 1 << 30
FACTORS = {
    **{"n": 1e-9, "u": 1e-6, "m": 1e-3, "": 1.0},
    **{unit: 1e3**power for power, unit in enumerate("kMGTPE", 1)},
    **{f"{unit}i": 1024.0**power for power, unit in enumerate("KMGTPE", 1)},
}


def parse_quantity(quantity: str | float) -> float:
    """Return a quantity in cores or bytes, or raise `JobError` if it is invalid.

    >>> parse_quantity("700m"), parse_quantity("2Ki"), parse_quantity(3)
    (0.7, 2048.0, 3.0)
    """
    found = re.fullmatch(r"\+?((?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d{1,2})?)(\w*)", str(quantity))
    if not found or found[2] not in FACTORS:
        raise JobError(f"{quantity!r} is not a valid quantity. Write it like 512Mi or 4Gi.")
    return round(float(found[1]) * FACTORS[found[2]], 9)


def format_bytes(num_bytes: float) -> str:
    """Format a number of bytes, rounded up to whole MiB.

    >>> format_bytes(4e8), format_bytes(2 * GIB)
    ('382Mi', '2Gi')
    """
    num_mib = math.ceil(num_bytes / MIB)
    return f"{num_mib}Mi" if num_mib % 1024 else f"{num_mib // 1024}Gi"
