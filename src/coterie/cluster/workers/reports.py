"""Turns what agents have measured into the machines that the planner needs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

from coterie.machine.compute.memory_limit import share_bytes
from coterie.model_split import StageMachine


@dataclass(frozen=True)
class AgentReport:
    """What an agent has measured about itself, and the coordinator about its link."""

    device: str  # identifies the machine too, and a container with its own memory limit
    cores: float
    limit_bytes: int | None
    used_bytes: int
    free_bytes: int
    flops_per_s: float
    read_bytes_per_s: float
    latency_s: float = 0.0
    link_bytes_per_s: float = float("inf")
    gpu_bits: int = 0  # in which its GPU computes by default
    cpu_bits: int = 32  # in which it trains by default without a GPU


def describe_machine(
    name: str, reports: Mapping[str, AgentReport], present: Sequence[str]
) -> StageMachine:
    """Describe one of the `present` agents, which divide the memory of the devices they share."""
    own = reports[name]
    on_device = {key: each for key, each in reports.items() if each.device == own.device}
    sharing = [on_device[key] for key in present if key in on_device]
    # An agent that came late saw less free memory, because the others held their shards.
    total_bytes = max(each.free_bytes for each in on_device.values())
    total_bytes += sum(each.used_bytes for each in sharing)
    limits = [each.limit_bytes or total_bytes for each in sharing]
    num_sharing = 1 if sum(limits) <= total_bytes else len(sharing)
    # Differences among equal agents are noise, which would make the split uneven.
    equal = [each for each in sharing if each.cores == own.cores]
    return StageMachine(
        name,
        memory_bytes=share_bytes(own.limit_bytes, total_bytes, num_sharing),
        base_bytes=own.used_bytes,
        flops_per_s=fmean(each.flops_per_s for each in equal),
        read_bytes_per_s=fmean(each.read_bytes_per_s for each in equal),
        latency_s=own.latency_s,
        link_bytes_per_s=own.link_bytes_per_s,
        gpu_bits=own.gpu_bits,
        cpu_bits=own.cpu_bits,
    )
