"""Measures how runs react when hosts or links slow down, and how long planning takes."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.faults.fault_runs import Running
from benchmarks.planner.analysis import per_s, plans, recovered, switched
from benchmarks.planner.auto_runs import Hosts, decided, job
from coterie.planner.decide import decide
from coterie.rounds.coordinator.state.run_report import world_from_event
from coterie.types import Layout
from coterie.world import Device, Link, World

STEADY_S, STEADY_ROUNDS = 8.0, 8
AFTER_S = 24.0  # observation time after the slowdown
FACTOR = 3.0
MBIT, SLOW_MBIT = 100.0, 10.0
MORE_S = 5.0  # observation time after a new strategy
SETTLED_S = 6.0  # final interval in which the new throughput is measured
REPEATS = 7

Record = Mapping[str, Any]


def endless(size: str, strategy: str, seed: int, num_hosts: int) -> dict[str, Any]:
    return {**job("changes", size, strategy, seed, num_hosts), "until": {"minutes": 10.0}}


def steady(run: Running, first: Record) -> None:
    """Wait until a run has reached a steady state."""
    run.await_round(STEADY_ROUNDS, 60.0)
    time.sleep(max(0.0, first["time_s"] + STEADY_S - time.time()))
    if run.command.poll() is not None:
        raise RuntimeError(f"The run ended early:\n{run.words()}")


def slowdown(hosts: Hosts, folder: Path, how: tuple[str, str, int]) -> dict[str, Any]:
    """Slow down the second host, and measure how soon its batch share is corrected."""
    size, strategy, seed = how
    host = list(hosts.cores)[1]
    given = endless(size, strategy, seed, len(hosts.cores))
    with decided(hosts, given, folder) as (run, first):
        steady(run, first)
        changed_s = time.time()
        hosts.bed.change(host, cores=hosts.cores[host] / FACTOR)
        time.sleep(AFTER_S)
        events, end_s = list(run.events), time.time()
    found = recovered(events, changed_s, host, FACTOR)
    return {
        "part": "slowdown",
        "size": size,
        "arm": strategy,
        "seed": seed,
        **found,
        "before_per_s": per_s(events, changed_s - STEADY_S / 2, changed_s),
        "after_per_s": per_s(events, end_s - SETTLED_S, end_s),
        "plans": plans(events),
    }


def slow_links(hosts: Hosts, folder: Path, size: str, watched_s: float) -> dict[str, Any]:
    """Slow down all links, and measure when `auto` switches to another strategy."""
    with decided(hosts, endless(size, "auto", 0, len(hosts.cores)), folder) as (run, first):
        steady(run, first)
        changed_s = time.time()
        for host in hosts.cores:
            hosts.bed.change(host, mbit=SLOW_MBIT)
        until_s = changed_s + watched_s
        while time.time() < until_s and switched(list(run.events), changed_s)["to"] is None:
            time.sleep(0.1)
        time.sleep(MORE_S)
        events, end_s = list(run.events), time.time()
    found = switched(events, changed_s)
    return {
        "part": "links",
        "size": size,
        **found,
        "wanted": fresh(events, changed_s),
        "watched_s": end_s - changed_s,
        "before_per_s": per_s(events, changed_s - STEADY_S / 2, changed_s),
        "slow_per_s": per_s(events, changed_s, changed_s + (found["seconds"] or watched_s)),
        "after_per_s": per_s(events, end_s - MORE_S, end_s),
        "plans": plans(events),
    }


def fresh(events: Sequence[Record], changed_s: float) -> str:
    """Return the plan that a new run would choose on the slow links."""
    told = [e for e in events if e["kind"] == "decision" and e["time_s"] <= changed_s][-1]
    layout = next(event for event in events if event["kind"] == "layout")
    world = world_from_event(told["world"])
    links = tuple(
        replace(link, bytes_per_s=link.bytes_per_s * SLOW_MBIT / MBIT) for link in world.links
    )
    known = layout_of([layout["names"], layout["shapes"]])
    chosen = decide(replace(world, links=links, meeting_s=0.0), known, 1, "asked").chosen
    return f"{chosen.strategy} on {', '.join(sorted(chosen.shares))}"


# -- planning time -------------------------------------------------------------------------------


def replans(runs: Sequence[Record]) -> Iterator[dict[str, Any]]:
    """Time the planner on the latest cluster of each model, and on eight devices."""
    newest = {run["size"]: run for run in runs}
    for size, run in newest.items():
        layout = layout_of(run["shapes"])
        world = world_from_event(run["world"])
        for name, each in (("as measured", world), ("eight devices", eight(world))):
            seconds = [_timed(each, layout) for _ in range(REPEATS)]
            yield {
                "part": "replan",
                "size": size,
                "world": name,
                "ms": 1e3 * median(seconds),
                "most_ms": 1e3 * max(seconds),
            }


def _timed(world: World, layout: Layout) -> float:
    began_s = time.process_time()
    decide(world, layout, 1, "timed")
    return time.process_time() - began_s


def layout_of(shapes: Sequence[Any]) -> Layout:
    """Rebuild a layout from its logged names and shapes.

    >>> layout_of([["w"], [[2, 3]]]).size
    6
    """
    names, sizes = shapes
    return Layout(tuple(names), tuple(tuple(size) for size in sizes))


def eight(world: World) -> World:
    """Extend a cluster to eight similar devices, each a little slower than the one before."""
    like, link = world.devices, world.links[0]
    devices = tuple(
        Device(
            f"d{number}",
            like[number % len(like)].overhead_s * (1 + number / 8),
            like[number % len(like)].per_sample_s * (1 + number / 8),
            like[number % len(like)].max_batch,
        )
        for number in range(8)
    )
    links = tuple(
        Link(f"d{a}", f"d{b}", link.latency_s, link.bytes_per_s) for b in range(8) for a in range(b)
    )
    return World(devices, links, world.batch, world.num_train, world.meeting_s)
