"""Compare the planners with exact optima and with simple heuristics on random instances.

Nothing is trained. The instances and the exact solvers are those of the tests.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import combinations
from typing import Any

from benchmarks.common.report import Row, make_parser, print_table
from coterie.planner.decide import decide
from coterie.planner.partition.batch_shares import equal_shares, exact_shares, step_s
from coterie.planner.partition.pipeline_split import (
    quickest_split,
    training_bytes,
)
from coterie.planner.placement.offloading import expected_s, offload
from coterie.planner.placement.tasks import DeviceRequest, assign_devices, device_sets
from coterie.types import Layout
from coterie.world import Device, Layer, Link, World
from tests.support.oracles import offloading as of_requests
from tests.support.oracles import pipeline_split as of_layers
from tests.support.oracles import shares as of_shares
from tests.support.oracles import tasks as of_tasks

NUM_SHARES, NUM_SPLITS, NUM_ASSIGNMENTS, NUM_CLUSTERS = 1_000, 200, 200, 300
NUM_TIMED = 7


def row(planner: str, figure: str, values: Sequence[float]) -> Row:
    return {"planner": planner, "figure": figure, "instances": len(values), "ratio": list(values)}


def by_weight(total: int, weights: Sequence[float]) -> list[int]:
    """Split an integer in proportion to weights, by the largest remainder method."""
    exact = [total * weight / sum(weights) for weight in weights]
    parts = [math.floor(each) for each in exact]
    by_rest = sorted(range(len(parts)), key=lambda i: parts[i] - exact[i])
    for i in by_rest[: total - sum(parts)]:
        parts[i] += 1
    return parts


def cpu_s(call: Callable[[], Any]) -> float:
    began_s = time.process_time()
    call()
    return time.process_time() - began_s


# -- shares ------------------------------------------------------------------------------------


def shares(num: int) -> Iterator[Row]:
    ours, proportional, equal, full = [], [], [], 0
    for seed in range(num):
        total, devices = of_shares.instance(seed)
        best_s = of_shares.optimum(total, devices)
        ours.append(step_s(exact_shares(total, devices), devices) / best_s)
        equal.append(step_s(equal_shares(total, devices), devices) / best_s)
        speeds = [device.samples_per_s(max(1, total // len(devices))) for device in devices]
        parts = dict(zip([d.name for d in devices], by_weight(total, speeds), strict=True))
        if all(parts[device.name] <= device.max_batch for device in devices):
            proportional.append(step_s(parts, devices) / best_s)
        else:
            full += 1
    yield row("shares", "exact ÷ MILP", ours)
    yield row(
        "shares", f"in proportion to speed ÷ MILP ({full} more overfill a memory)", proportional
    )
    yield row("shares", "equal, as memory allows ÷ MILP", equal)


# -- split -------------------------------------------------------------------------------------


def layers_by(world: World, m: int, weights: Sequence[float], room: Mapping[str, int]) -> float:
    """Return the bottleneck time when layers are assigned by weight, or inf if they do not fit."""
    num_samples, links = -(-world.batch // m), {frozenset((k.a, k.b)): k for k in world.links}
    work, first, taken, before = sum(each.per_sample_s for each in world.chain), 0, [0.0], None
    counts = by_weight(len(world.chain), weights)
    num_left = sum(count > 0 for count in counts)
    for device, count in zip(world.devices, counts, strict=True):
        inside = world.chain[first : first + count]
        if not inside:
            continue
        kept = min(m, num_left) * num_samples * sum(each.kept_bytes for each in inside)
        if sum(map(training_bytes, inside)) + kept > room.get(device.name, math.inf):
            return math.inf
        seconds = device.step_s(num_samples) * sum(each.per_sample_s for each in inside) / work
        taken.append(seconds)
        if before is not None:
            link = links.get(frozenset((before, device.name)))
            sent = num_samples * world.chain[first - 1].sent_bytes
            taken.append(2 * (link.latency_s + sent / link.bytes_per_s) if link else math.inf)
        before, first, num_left = device.name, first + count, num_left - 1
    return max(taken)


def splits(num: int) -> Iterator[Row]:
    ours = []
    rules: dict[str, list[float]] = {"memory": [], "speed": []}
    num_refused, num_apart = 0, dict.fromkeys(rules, 0)
    for seed in range(num):
        world, m, room = of_layers.instance(seed)
        best_s, best_step_s = of_layers.exhaustive(world, m, room)
        if math.isinf(best_s):
            num_refused += 1
            continue
        ours.append(quickest_split(world, m, room).step_s / best_step_s)
        generator = random.Random(seed)
        memory = [room.get(d.name, generator.randint(10**4, 10**5)) for d in world.devices]
        weights = {"memory": memory, "speed": [1 / d.step_s(world.batch) for d in world.devices]}
        for name in rules:
            found_s = layers_by(world, m, weights[name], room)
            if math.isinf(found_s):
                num_apart[name] += 1
            else:
                rules[name].append(found_s / best_s)
    yield row("split", f"step ÷ exhaustive ({num_refused} more fit nowhere)", ours)
    for name, found in rules.items():
        why = f"({num_apart[name]} more do not fit or lack a link)"
        yield row("split", f"layers in proportion to {name} ÷ exhaustive {why}", found)


def large_chain(num_devices: int, num_layers: int, seed: int) -> World:
    generator = random.Random(seed)
    devices = tuple(
        Device(f"d{i}", generator.uniform(0, 0.01), generator.uniform(0.001, 0.02), 64)
        for i in range(num_devices)
    )
    links = tuple(
        Link(a.name, b.name, 0.0005, 10 ** generator.uniform(5, 7))
        for a, b in combinations(devices, 2)
    )
    layers = tuple(
        Layer(f"{i}", generator.uniform(0.1, 3), 5_000, 400, generator.randint(10, 400))
        for i in range(num_layers)
    )
    return World(devices, links, 32, 50_000, chain=layers)


# -- assignment --------------------------------------------------------------------------------


def one_by_one(world: World, claims: Sequence[DeviceRequest], table: Mapping[Any, float]) -> float:
    """Return the total utility when each task in turn takes the best free devices."""
    free, total = {device.name for device in world.devices}, 0.0
    for claim in claims:
        sets = [on for on in device_sets(world) if free.issuperset(on)]
        values = {on: claim.priority * table[claim.task, on] for on in sets}
        if values and max(values.values()) > 0:
            best = max(values, key=values.__getitem__)
            total, free = total + values[best], free - set(best)
    return total


def assignments(num: int) -> Iterator[Row]:
    ours, served = [], []
    for seed in range(num):
        world, claims, table = of_tasks.instance(seed)
        best = of_tasks.brute_force(world, claims, table)
        if best == 0:
            continue
        found = assign_devices(world, claims, lambda task, on: table[task, on])  # noqa: B023
        ours.append(best / found.total_utility)
        served.append(best / max(1e-9, one_by_one(world, claims, table)))
    yield row("assignment", "brute force ÷ U of the program", ours)
    yield row("assignment", "brute force ÷ U of first come, first served", served)
    yield row(
        "assignment", "brute force ÷ U of the program, 8 devices, 36 of 255 sets", of_runs(num // 4)
    )


def of_runs(num: int) -> list[float]:
    """Measure the utility lost by considering only some device sets, with 8 devices and 4 tasks."""
    lost = []
    for seed in range(num):
        generator = random.Random(seed)
        speeds = [generator.uniform(1, 8) for _ in range(8)]
        world = World(tuple(Device(f"d{i}", 0, 1 / s, 64) for i, s in enumerate(speeds)), (), 8, 9)
        bends = {f"t{i}": generator.uniform(0.3, 1.0) for i in range(4)}
        claims = [DeviceRequest(task, generator.choice([0.5, 1.0, 3.0])) for task in bends]

        def brings(task: str, on: tuple[str, ...], bends=bends, speeds=speeds) -> float:
            return float(sum(speeds[int(name[1:])] for name in on) ** bends[task])

        lost.append(
            best_of_all_sets(claims, brings) / assign_devices(world, claims, brings).total_utility
        )
    return lost


def best_of_all_sets(claims: Sequence[DeviceRequest], brings: Callable[..., float]) -> float:
    """Compute the optimal total utility by dynamic programming over all device sets."""
    best = [0.0] * 256
    for claim in claims:
        sets = {m: tuple(f"d{i}" for i in range(8) if m >> i & 1) for m in range(1, 256)}
        worth = {m: claim.priority * brings(claim.task, on) for m, on in sets.items()}
        before, best = best, list(best)
        for mask in range(256):
            part = mask
            while part:
                best[mask] = max(best[mask], worth[part] + before[mask ^ part])
                part = (part - 1) & mask
    return best[-1]


# -- offloading --------------------------------------------------------------------------------


def requests(num: int) -> Iterator[Row]:
    ours, alone, proportional, num_over = [], [], [], 0
    for seed in range(num):
        places, asked_per_s = of_requests.cluster(seed)
        found_s = offload(places, asked_per_s).expected_s
        ours.append(found_s / of_requests.convex_optimum(places, asked_per_s))
        all_per_s = sum(place.served_per_s for place in places)
        parts = {place.name: place.served_per_s / all_per_s for place in places}
        proportional.append(expected_s(places, parts, asked_per_s) / found_s)
        alone_s = min(expected_s(places, {place.name: 1.0}, asked_per_s) for place in places)
        if math.isinf(alone_s):
            num_over += 1
        else:
            alone.append(alone_s / found_s)
    yield row("offloading", "E[T] ÷ SLSQP's", ours)
    yield row(
        "offloading",
        f"best place alone ÷ the planner (every place alone overloaded: {num_over} more)",
        alone,
    )
    yield row("offloading", "in proportion to speed ÷ the planner", proportional)


# -- time --------------------------------------------------------------------------------------


def timed() -> Iterator[Row]:
    layout = Layout(("w",), ((5_000_000,),))
    calls: list[tuple[str, Callable[[int], Any]]] = [
        ("decide, 8 devices", lambda seed: decide(large_chain(8, 0, seed), layout, 1, "start")),
        (
            "decide, 8 devices, a chain of 12 layers",
            lambda seed: decide(large_chain(8, 12, seed), layout, 1, "start"),
        ),
        *((f"quickest_split, {n} devices × 48 layers", _split_chain(n)) for n in (4, 8, 10)),
        ("assign, 4 tasks × 6 devices", _assign_some(6)),
        ("assign, 4 tasks × 16 devices", _assign_some(16)),
        ("offload, 8 places", lambda seed: offload(*of_requests.cluster(seed))),
    ]
    for what, call in calls:
        call(NUM_TIMED)  # warm up with another seed, because splits are cached
        ms = [1e3 * cpu_s(partial(call, seed)) for seed in range(NUM_TIMED)]
        yield {"call": what, "CPU ms": ms}


def _split_chain(num_devices: int) -> Callable[[int], Any]:
    return lambda seed: quickest_split(large_chain(num_devices, 48, seed))


def _assign_some(num_devices: int) -> Callable[[int], Any]:
    world = large_chain(num_devices, 0, 1)
    claims = [DeviceRequest(f"t{i}", priority=1.0 + i) for i in range(4)]

    def bring(task: str, on: tuple[str, ...]) -> float:
        return float(
            sum(1 / world.device(n).per_sample_s for n in on) ** (0.4 + 0.1 * int(task[1]))
        )

    return lambda seed: assign_devices(world, claims, bring)


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--fraction", type=float, default=1.0, help="of the instances to solve")
    fraction = parser.parse_args().fraction
    parts = {
        shares: NUM_SHARES,
        splits: NUM_SPLITS,
        assignments: NUM_ASSIGNMENTS,
        requests: NUM_CLUSTERS,
    }
    rows = (each for part, num in parts.items() for each in part(int(num * fraction)))
    print_table("Quality of plans", rows, "planner figure")
    print_table("Planning time", timed(), "call")


if __name__ == "__main__":
    main()
