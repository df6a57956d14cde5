"""Chooses the records of fine-tuning data that are held out."""

from __future__ import annotations

import hashlib
from collections.abc import Hashable, Sequence

import numpy as np

from coterie.data.samples.split import choose_in_order, find_groups

VALIDATION_FRACTION = 0.05
MAX_VALIDATION_RECORDS = 200  # More would slow down each evaluation for little gain in precision.
MIN_SCORED_RECORDS = 32  # Fewer would let the luck of single records choose the best weights.


def held_out_records(keys: Sequence[Hashable], fraction: float | None) -> set[int]:
    """Return the positions of the held-out records. Records with equal keys stay together.

    The order comes from a hash, which unlike a random generator is the same in every version.

    >>> sorted(held_out_records("abab", 0.5))
    [0, 2]
    """
    count = len(keys)
    default = min(VALIDATION_FRACTION * count, MAX_VALIDATION_RECORDS)
    size = max(1, min(round(default if fraction is None else fraction * count), count - 1))
    order = sorted(range(count), key=lambda position: hashlib.sha256(b"%d" % position).digest())
    return set(np.flatnonzero(choose_in_order(find_groups(keys), order, size)).tolist())


def scored_records(count: int) -> list[int]:
    """Return the positions of the training records that are evaluated if none is held out.

    >>> [len(scored_records(count)) for count in (3, 50, 1000)]
    [3, 32, 50]
    """
    if count <= MIN_SCORED_RECORDS:
        return [*range(count)]
    is_few = VALIDATION_FRACTION * count < MIN_SCORED_RECORDS
    return sorted(held_out_records(range(count), MIN_SCORED_RECORDS / count if is_few else None))
