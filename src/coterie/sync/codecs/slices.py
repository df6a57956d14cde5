"""Which vectors are large, and the slices in which they are processed to save memory."""

from __future__ import annotations

import math

LARGE_VALUES = (
    1 << 23
)  # 32 MiB of float32: from there on, a copy counts and a message more does not
NUM_SLICES = 16  # all copies of one are half as large as the vector; each costs a link's latency
ALIGNMENT = 64  # values: vectorised arithmetic then rounds a slice as it rounds the whole


def is_large(size: int) -> bool:
    """Whether copies of a vector of this many values are worth avoiding.

    >>> is_large(1_000_000), is_large(10_000_000)
    (False, True)
    """
    return size >= LARGE_VALUES


def slices(size: int, block: int = 1) -> list[slice]:
    """A vector in about equal slices of whole blocks; one slice unless it is large.

    >>> slices(1_000), len(slices(10_000_000, block=1024))
    ([slice(0, 1000, None)], 16)
    """
    if not is_large(size):
        return [slice(0, size)]
    grain = math.lcm(block, ALIGNMENT)
    width = -(-size // (NUM_SLICES * grain)) * grain
    return [slice(start, min(start + width, size)) for start in range(0, size, width)]
