"""Measures an agent's memory and speed without a model, and turns the reports into machines."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import fmean

import torch

from coterie.machine.device_speed import measure_speed
from coterie.machine.memory_limit import release_freed_memory, share_bytes
from coterie.machine.resources import granted_cores, machine_id, memory_group_id
from coterie.machine.torch_device import (
    device_free_bytes,
    device_id,
    empty_cache,
    peak_bytes,
    used_bytes,
)
from coterie.model_split import StageMachine
from coterie.stages.wire import Message
from coterie.stages.worker import StageContext, command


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


class AgentService:
    """The commands that every agent has."""

    def __init__(self, context: StageContext) -> None:
        self._context = context

    @command
    def ping(self, request: Message) -> Message:
        """Send the request back, so that both directions of the link are measured."""
        return request

    @command
    def memory(self, request: Message) -> Message:
        """Report the current and the peak memory of this agent."""
        device = self._context.device
        return Message({"used_bytes": used_bytes(device), "peak_bytes": peak_bytes(device)})

    @command
    def measure(self, request: Message) -> Message:
        """Respond with an `AgentReport`."""
        device, duty = self._context.device, self._context.duty.fraction
        flops_per_s, read_bytes_per_s = measure_speed(device)
        release_freed_memory()
        empty_cache()
        group = memory_group_id() if device == "cpu" else 0
        report = AgentReport(
            device=f"{machine_id()} {device_id(device)} {group}",
            cores=duty * min(granted_cores(), torch.get_num_threads()),
            limit_bytes=self._context.memory_bytes,
            used_bytes=used_bytes(device),
            free_bytes=device_free_bytes(device),
            flops_per_s=duty * flops_per_s,
            read_bytes_per_s=duty * read_bytes_per_s,
        )
        return Message(asdict(report))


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
    )
