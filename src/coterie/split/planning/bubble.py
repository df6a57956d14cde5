"""Predicts how long the stages of a training pipeline wait for each other."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate


def idle_seconds(
    stages_s: Sequence[float], nums_in_flight: Sequence[int], transfers_s: float = 0.0
) -> list[float]:
    """Return the time in a step for which each stage would be idle if it were the bottleneck.

    A stage always waits while the earlier ones run the first forward and the last backward pass.
    It waits for the later ones only if it runs out of other micro-batches in the meantime.

    Args:
        stages_s: The time of each stage for both passes of a micro-batch.
        nums_in_flight: The number of micro-batches that each stage can hold.
        transfers_s: The time of all transfers of a micro-batch.

    >>> idle_seconds([1.0, 1.0, 1.0], [3, 2, 1]), idle_seconds([1.0, 1.0, 1.0], [5, 3, 1])
    ([2.0, 2.0, 2.0], [0.0, 1.0, 2.0])
    """
    hop_s = transfers_s / len(stages_s)
    ends_s = list(accumulate(each + hop_s for each in stages_s))
    idle_s = []
    for own_s, end_s, num_in_flight in zip(stages_s, ends_s, nums_in_flight, strict=True):
        later_s = ends_s[-1] - end_s
        # The wait occurs at both ends of a step, where only one kind of pass can fill it.
        stalled_s = max(0.0, 2 * later_s - (num_in_flight - 1) * own_s)
        idle_s.append(end_s - own_s + min(later_s, stalled_s))
    return idle_s
