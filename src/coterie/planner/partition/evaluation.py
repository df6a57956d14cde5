"""Divides the batches of an evaluation among agents, if that is faster than one agent alone."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

from coterie.world import FIRST_SYNC_OVERHEAD_S, World

MAX_OUTPUT_BYTES = 64 << 20  # The first agent holds all outputs at once.
MAX_TIME_FRACTION = 0.8  # of the time that one agent needs


def divide_evaluation(
    world: World, first: str, bounds: Sequence[int], output_bytes: int, alone_s: float
) -> dict[str, tuple[int, ...]]:
    """Assign test batches to agents, as the sample indices at which the batches start and end.

    The result is empty if the agent `first` should evaluate alone.

    >>> from coterie.world import Device, Link
    >>> world = World((Device("a", 0, 2), Device("b", 0, 1)), (Link("a", "b", 0, 1e6),), 8, 99)
    >>> divide_evaluation(world, "b", (0, 10, 20, 30), output_bytes=1_000, alone_s=1.0)
    {'b': (0, 10, 20), 'a': (20, 30)}
    >>> divide_evaluation(world, "b", (0, 10, 20, 30), output_bytes=1_000_000, alone_s=1.0)
    {}
    """
    if len(bounds) < 3 or output_bytes > MAX_OUTPUT_BYTES or not (world.links and alone_s):
        return {}
    devices = sorted(world.devices, key=lambda d: (d.name != first, d.per_sample_s, d.name))
    if any(device.data_s is not None for device in devices):
        devices.sort(key=lambda d: (d.name != first, d.name))  # Each keeps its test samples.
    latency_s = max(link.latency_s for link in world.links)
    # The speeds are in test sets per second. An agent without the data waits for each batch.
    speeds = []
    for device in devices:
        compute_s = alone_s * device.step_s(world.batch) / devices[0].step_s(world.batch)
        fetch_s = device.data_s * bounds[-1] + 2 * latency_s * len(bounds) if device.data_s else 0
        speeds.append(1 / (compute_s + fetch_s))
    parts = {}
    start = 0
    slowest_s = 0.0
    for device, speed, total in zip(devices, speeds, accumulate(speeds), strict=True):
        wanted = bounds[-1] * total / sum(speeds)
        _, stop = min((abs(bounds[at] - wanted), at) for at in range(1, len(bounds)))
        if stop > start:
            fraction = (bounds[stop] - bounds[start]) / bounds[-1]
            slowest_s = max(slowest_s, fraction / speed)
            parts[device.name] = tuple(bounds[start : stop + 1])
            start = stop
    sent_bytes = output_bytes * (1 - parts[devices[0].name][-1] / bounds[-1])
    transfer_s = sent_bytes / min(link.bytes_per_s for link in world.links)
    delay_s = FIRST_SYNC_OVERHEAD_S + 4 * latency_s  # two trips
    divided_s = slowest_s + transfer_s + (len(parts) - 1) * delay_s
    return parts if divided_s < MAX_TIME_FRACTION * alone_s else {}
