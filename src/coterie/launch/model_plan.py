"""Implements `coterie plan --model`, which plans a language model from its configuration."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from coterie.capacity.model_plan import ModelPlan, described_machines
from coterie.config.cluster import load_cluster
from coterie.config.language_model import LoraSpec
from coterie.data.pretrained.weights import ModelSource
from coterie.errors import JobError, format_size
from coterie.llm.models.size import model_size
from coterie.llm.quantization.quantized import check_bits, check_trainable, quantization_of
from coterie.machine.compute.device_speed import measure_each_device
from coterie.machine.compute.devices import announce_device, visible_gpus
from coterie.machine.compute.memory_limit import (
    agent_memory_bytes,
    memory_bytes_by_agent,
    parse_size,
)
from coterie.machine.compute.precision import default_cpu_bits, default_gpu_bits
from coterie.machine.compute.torch_device import best_device
from coterie.machine.limits.resources import granted_cores
from coterie.model_split import Generation, StageMachine, Training
from coterie.split.generation.check import check_generation
from coterie.split.planning.memory import PROCESS_BYTES, Work
from coterie.split.shards.split_size import split_size

DEFAULT_BATCH = 8
EXAMPLE_TOKENS = 256
CONTEXT_TOKENS = 1024


@dataclass(frozen=True)
class ModelPlanSettings:
    """The model, the work, and the agents on this machine."""

    model: str = ""
    agents: int | None = None
    memory: str | None = None
    stages: int | None = None
    bits: int | None = None
    full: bool = False  # whether all weights are trained, instead of a LoRA adapter
    batch: int | None = None
    tokens: int | None = None


def plan_for_model(settings: ModelPlanSettings, cluster: Path | None, serves: bool) -> ModelPlan:
    """Plan for the machines of a cluster file, or else for agents on this machine."""
    machines = described_machines(load_cluster(cluster)) if cluster else _local_machines(settings)
    batch = settings.batch or DEFAULT_BATCH
    tokens = settings.tokens or EXAMPLE_TOKENS
    training = Training(batch * tokens, tokens, batch, trains_all=settings.full, bits=settings.bits)
    generation = Generation(settings.tokens or CONTEXT_TOKENS, bits=settings.bits)
    plan = _plan(settings, generation if serves else training, machines)
    if settings.memory is None:
        return plan
    return replace(plan, notes=(*plan.notes, *_memory_notes(machines)))


def _plan(settings: ModelPlanSettings, work: Work, machines: list[StageMachine]) -> ModelPlan:

    source = ModelSource.named(settings.model)
    serves = isinstance(work, Generation)
    lora = None if serves or settings.full else LoraSpec()
    quantization = quantization_of(source.config)
    if quantization:
        check_bits(source.name, quantization, settings.bits)
        if settings.full:
            check_trainable(source.name, quantization, trains_all=True)
    try:
        size = split_size(source, lora, serves)
        if serves:
            check_generation(source)
    except JobError as refusal:
        if settings.stages or settings.bits:
            raise
        return ModelPlan.without_split(model_size(source, lora, serves), work, machines, refusal)
    return ModelPlan.of(size, work, machines, settings.stages)


def _memory_notes(machines: list[StageMachine]) -> list[str]:
    """Say so if the agents have more memory than this machine could give them."""
    named_bytes = machines[0].memory_bytes
    here_bytes = agent_memory_bytes(named_bytes, len(machines))
    if here_bytes >= named_bytes:
        return []
    return [
        f"The plan assumes {format_size(named_bytes, 'GB')} for each agent, but this machine has "
        f"only {format_size(here_bytes, 'GB')} for each. The speeds are those of this machine. "
        "Describe other machines with --cluster."
    ]


def _local_machines(settings: ModelPlanSettings) -> list[StageMachine]:

    num_devices = max(1, len(visible_gpus()))
    num_agents = settings.agents or num_devices
    limit = None if settings.memory is None else parse_size(settings.memory)
    announce_device(num_agents=num_agents)
    measured = measure_each_device(best_device(), min(num_devices, num_agents))
    gpu_bits = default_gpu_bits(best_device())
    cpu_bits = default_cpu_bits(best_device()) if settings.full else 32
    base_bytes = 0 if gpu_bits else PROCESS_BYTES
    machines = []
    for number, own_bytes in enumerate(memory_bytes_by_agent(None, num_agents)):
        flops_per_s, read_bytes_per_s = measured[number % num_devices]
        share = 1 / len(range(number % num_devices, num_agents, num_devices))
        # Stages take turns when they generate, so each has at least one core to itself.
        speeds = share * flops_per_s, max(share, min(1.0, 1 / granted_cores())) * read_bytes_per_s
        sizes = limit or own_bytes, base_bytes
        machines.append(
            StageMachine(f"agent-{number}", *sizes, *speeds, gpu_bits=gpu_bits, cpu_bits=cpu_bits)
        )
    return machines
