"""Random pipelines, and an exhaustive search for their best split."""

from __future__ import annotations

import math
import random
from collections.abc import Mapping
from itertools import combinations, permutations

from coterie.world import Device, Layer, Link, World


def instance(seed: int) -> tuple[World, int, dict[str, int]]:
    """Up to 4 devices and 12 layers; every third short of memory, every fifth short of a link."""
    generator = random.Random(seed)
    num_devices, num_layers = generator.randint(1, 4), generator.randint(2, 12)
    layers = tuple(
        Layer(
            f"{i}",
            per_sample_s=generator.uniform(0.1, 3.0),
            num_bytes=generator.randint(100, 5_000),
            kept_bytes=generator.randint(10, 400),
            sent_bytes=generator.randint(10, 400),
        )
        for i in range(num_layers)
    )
    devices = tuple(
        Device(f"d{i}", generator.uniform(0, 0.02), generator.uniform(0.001, 0.02), 64)
        for i in range(num_devices)
    )
    links = [
        Link(a.name, b.name, generator.uniform(0, 0.002), 10 ** generator.uniform(4, 7))
        for a, b in combinations(devices, 2)
    ]
    if seed % 5 == 0 and links:
        links.pop(generator.randrange(len(links)))
    world = World(devices, tuple(links), generator.randint(1, 32), 1_000, chain=layers)
    held = sum(4 * layer.num_bytes for layer in layers)
    room = {d.name: int(held * generator.uniform(0.3, 1.2)) for d in devices if seed % 3 == 0}
    return world, generator.randint(1, 6), room


def exhaustive(world: World, m: int, room: Mapping[str, int]) -> tuple[float, float]:
    """(shortest bottleneck, shortest step) over every order, number of stages and cut."""
    m = min(m, world.batch)
    num_samples, num_layers = -(-world.batch // m), len(world.chain)
    work = sum(layer.per_sample_s for layer in world.chain)
    links = {frozenset((k.a, k.b)): k for k in world.links}
    found = [(math.inf, math.inf)]

    def stage_s(device: Device, first: int, after: int, num_waiting: int) -> float:
        inside = world.chain[first:after]
        kept = min(m, num_waiting) * num_samples * sum(layer.kept_bytes for layer in inside)
        if 4 * sum(layer.num_bytes for layer in inside) + kept > room.get(device.name, math.inf):
            return math.inf
        return device.step_s(num_samples) * sum(layer.per_sample_s for layer in inside) / work

    def hand_over_s(a: Device, b: Device, cut: int) -> float:
        link = links.get(frozenset((a.name, b.name)))
        sent = num_samples * world.chain[cut - 1].sent_bytes
        return math.inf if link is None else 2 * (link.latency_s + sent / link.bytes_per_s)

    def extend(crew: tuple[Device, ...], index: int, first: int, taken: list[float]) -> None:
        left = len(crew) - index
        if left == 1:
            all_s = [*taken, stage_s(crew[index], first, num_layers, 1)]
            longest_s = max(*all_s[::2], *(over / 2 for over in all_s[1::2]), 0.0)
            period_s = max(longest_s, sum(all_s) / len(crew))
            found.append((longest_s, sum(all_s) + (m - 1) * period_s))
            return
        for cut in range(first + 1, num_layers - left + 2):
            here = stage_s(crew[index], first, cut, left)
            over = hand_over_s(crew[index], crew[index + 1], cut)
            if math.isfinite(here + over):
                extend(crew, index + 1, cut, [*taken, here, over])

    for size in range(1, min(len(world.devices), num_layers) + 1):
        for crew in permutations(world.devices, size):
            extend(crew, 0, 0, [])
    return min(bottleneck for bottleneck, _ in found), min(step for _, step in found)
