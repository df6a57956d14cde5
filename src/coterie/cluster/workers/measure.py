"""Measures an agent's memory and speed without a model."""

from __future__ import annotations

from dataclasses import asdict

import torch

from coterie.cluster.workers.reports import AgentReport
from coterie.cluster.workers.wire import Message
from coterie.cluster.workers.worker import StageContext, command
from coterie.machine.compute.device_speed import measure_speed
from coterie.machine.compute.memory_limit import release_freed_memory
from coterie.machine.compute.precision import default_cpu_bits, default_gpu_bits
from coterie.machine.compute.torch_device import (
    device_free_bytes,
    device_id,
    empty_cache,
    peak_bytes,
    used_bytes,
)
from coterie.machine.host.identity import machine_id
from coterie.machine.limits.resources import granted_cores, memory_group_id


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
        device = self._context.device
        duty = self._context.duty.fraction
        flops_per_s, read_bytes_per_s = measure_speed(device)
        gpu_bits = default_gpu_bits(device)
        is_training = self._context.offer.get("service") == "train"  # Servers skip the timing.
        cpu_bits = default_cpu_bits(device) if is_training else 32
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
            gpu_bits=gpu_bits,
            cpu_bits=cpu_bits,
        )
        return Message(asdict(report))
