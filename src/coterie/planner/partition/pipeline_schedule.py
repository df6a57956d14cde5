"""Predicts the time of a batch in a pipeline from the times of its stages and transfers."""

from __future__ import annotations


def batch_s(latency_s: float, longest_s: float, num_stages: int, num_micro_batches: int) -> float:
    """Predict the seconds of a batch under the 1F1B (one forward, one backward) schedule.

    `latency_s` is one micro-batch's round trip, and `longest_s` is the longest stage or one-way
    transfer.
    The first stage is at most `num_stages` micro-batches ahead, and then waits for one to return.
    Even
    transfers that are shorter than a stage can therefore delay the next micro-batch.

    >>> batch_s(latency_s=2.0, longest_s=1.0, num_stages=2, num_micro_batches=4)
    5.0
    >>> batch_s(latency_s=3.0, longest_s=1.0, num_stages=2, num_micro_batches=4)
    7.5
    """
    return latency_s + (num_micro_batches - 1) * max(longest_s, latency_s / num_stages)
