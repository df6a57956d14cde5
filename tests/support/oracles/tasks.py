"""Random tasks and devices, and their best assignment by brute force."""

from __future__ import annotations

import random
from functools import cache

from coterie.planner.placement.tasks import DeviceRequest, device_sets
from coterie.world import Device, World


def world(*per_sample_s: float) -> World:
    devices = (Device(f"d{i}", 0.0, c, 64) for i, c in enumerate(per_sample_s))
    return World(tuple(devices), (), 8, 1_000)


def instance(seed: int):
    """A world, requests and a table of utilities: diminishing returns, noise, impossible sets."""
    generator = random.Random(seed)
    here = world(*(generator.uniform(0.001, 0.01) for _ in range(generator.randint(1, 4))))
    tasks = [f"t{i}" for i in range(generator.randint(1, 4))]
    table = {}
    for task in tasks:
        bend = generator.uniform(0.3, 1.0)
        for on in device_sets(here):
            speed = sum(1 / here.device(name).per_sample_s for name in on)
            fits = generator.random() > 0.2
            table[task, on] = speed**bend * generator.uniform(0.7, 1.3) if fits else 0.0
    requests = [DeviceRequest(task, priority=generator.choice([0.5, 1.0, 3.0])) for task in tasks]
    return here, requests, table


def brute_force(here, requests, table):
    sets = device_sets(here)

    @cache
    def best(index, free):
        if index == len(requests):
            return 0.0
        request, found = requests[index], best(index + 1, free)
        for on in sets:
            if free.issuperset(on) and table[request.task, on] > 0:
                mine = request.priority * table[request.task, on]
                found = max(found, mine + best(index + 1, free - set(on)))
        return found

    return best(0, frozenset(device.name for device in here.devices))
