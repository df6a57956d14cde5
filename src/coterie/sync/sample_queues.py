"""Decides how many samples enter an agent's queue under timed rounds, and how they form batches."""

from __future__ import annotations

from coterie.leases import MIN_MEMBER_SAMPLES, count_steps


def next_batch_size(num_left: int, share: int) -> int:
    """Return the size of the next batch. The last two are equal, so that neither is tiny.

    >>> [next_batch_size(num, share=8) for num in (20, 9, 4)]
    [8, 5, 4]
    """
    if num_left >= 2 * share:
        return share
    is_divisible = num_left > share and num_left >= 2 * MIN_MEMBER_SAMPLES
    return -(-num_left // 2) if is_divisible else num_left


def lease_size(num_wanted: float, num_available: int, batch: int) -> int:
    """Return a lease of whole batches, or all samples if less than half a batch would remain.

    >>> lease_size(20.0, 100, batch=8), lease_size(20.0, 19, batch=8), lease_size(1.0, 5, batch=8)
    (16, 19, 5)
    """
    num = batch * max(1, int(num_wanted / batch))
    if num_available - num < max(min(batch, MIN_MEMBER_SAMPLES), batch // 2):
        return num_available
    return num


def num_within_steps(num_steps: int, num_left: int, num_train: int, batch: int) -> int:
    """Return how many of an epoch's remaining samples one machine would train in some more steps.

    >>> [num_within_steps(num, num_left=75, num_train=100, batch=10) for num in (1, 2, 9)]
    [5, 15, 75]
    """
    num_taken = count_steps(num_train, batch) - count_steps(num_left, batch)
    num_finally_left = max(0, num_train - (num_taken + num_steps) * batch)
    return max(0, num_left - num_finally_left)
