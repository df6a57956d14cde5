"""Shrinks the batch shares of agents whose samples are still arriving, so that nobody waits."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from coterie.leases import MIN_MEMBER_SAMPLES
from coterie.planner.partition.batch_shares import exact_shares, step_s
from coterie.world import Device

NUM_BISECTIONS = 20

Supply = Callable[[float], int]  # the samples that each step can take, if it lasts this long


def supplied_shares(
    shares: Mapping[str, int],
    devices: Sequence[Device],
    supplies: Mapping[str, Supply],
    needs_all: bool,
) -> dict[str, int]:
    """Return the shares with the shortest step in which no agent waits for its samples.

    A supply must reach the agent's planned share if steps are long enough. Unless `needs_all` is
    set, an agent may get no samples.

    >>> devices = [Device("a", 0.0, 1.0), Device("b", 0.0, 1.0)]
    >>> supplied_shares({"a": 8, "b": 8}, devices, {"b": lambda s: int(s / 3)}, False)
    {'a': 12, 'b': 4}
    """
    low_s = high_s = step_s(shares, devices)
    if all(supply(low_s) >= shares[name] for name, supply in supplies.items()):
        return dict(shares)
    total = sum(shares.values())

    def limited(seconds: float) -> list[Device]:
        limits = {device.name: max(device.max_batch, shares[device.name]) for device in devices}
        limits |= {name: min(limits[name], supply(seconds)) for name, supply in supplies.items()}
        return [replace(device, max_batch=limits[device.name]) for device in devices]

    def is_enough(seconds: float) -> bool:
        return sum(_num_trained(device, seconds) for device in limited(seconds)) >= total

    while not is_enough(high_s):
        low_s, high_s = high_s, 2 * high_s
    for _ in range(NUM_BISECTIONS):
        middle_s = (low_s + high_s) / 2
        low_s, high_s = (low_s, middle_s) if is_enough(middle_s) else (middle_s, high_s)
    supplied = exact_shares(total, limited(high_s))
    least = {
        name: min(share, MIN_MEMBER_SAMPLES) if needs_all or supplied[name] else 0
        for name, share in shares.items()
    }
    for name in shares:
        while supplied[name] < least[name]:
            supplied[max(shares, key=lambda each: supplied[each] - least[each])] -= 1
            supplied[name] += 1
    return {name: supplied[name] for name in shares}


def _num_trained(device: Device, seconds: float) -> int:
    num = math.floor((seconds - device.overhead_s) / device.per_sample_s)
    return max(0, min(device.max_batch, num))
