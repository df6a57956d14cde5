"""Faults that are injected into a simulated run."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

from coterie.world import Device, World

FaultKind = Literal[
    "kill", "stop", "cut", "outage", "sleep", "move", "pair", "offline", "asleep",
    "stuck", "slow", "quota", "narrow", "coordinator", "store",
]  # fmt: skip


@dataclass(frozen=True)
class Fault:
    """A fault that starts at a virtual time and lasts `recover_after_s`, or forever if None.

    The kinds are:

    - kill: The agent exits, and is restarted when it recovers.
    - stop: The agent neither computes nor communicates.
    - cut: The agent computes, but its messages and collective operations are held back.
    - outage: The agent computes, but its messages are lost. It then reconnects.
    - sleep: The agent is stopped during an outage.
    - move: The agent has a new address after an outage.
    - pair: The agent and `peer` cannot reach each other.
    - offline: The first machine has an outage, which cuts it off from all remote agents.
    - asleep: The first machine sleeps, with the coordinator and the agents that it has started.
    - stuck: The agent sends heartbeats, but no computation finishes.
    - slow: The agent's computations take `factor` times as long.
    - quota: The agent is slowed in the same way by a CPU quota, which its machine reports.
    - narrow: Transfers between the agent and `peer`, or all others, take `factor` times as long.
    - coordinator: The coordinator is killed, and a new one continues from the event log.
    - store: The store of knowledge updates is unreachable.
    """

    member: str  # ignored for the first machine, the coordinator and the store
    at_s: float
    recover_after_s: float | None = None
    kind: FaultKind = "kill"
    factor: float = 1.0
    peer: str = ""


def slowed(device: Device, factor: float) -> Device:
    """Return a device that takes `factor` times as long.

    >>> slowed(Device("pi", 0.25, 0.5, 64), 2.0).step_s(2)
    2.5
    """
    return replace(
        device, overhead_s=factor * device.overhead_s, per_sample_s=factor * device.per_sample_s
    )


def degraded(world: World, fault: Fault) -> World:
    """Return the world with the device or the links slowed down by a fault."""
    if fault.kind in ("slow", "quota"):
        return world.with_device(slowed(world.device(fault.member), fault.factor))
    return world.with_links(
        tuple(
            replace(link, bytes_per_s=link.bytes_per_s / fault.factor)
            for link in world.links
            if fault.member in (link.a, link.b) and fault.peer in ("", link.a, link.b)
        )
    )
