"""The options of `coterie plan --model`, which plans a language model from its configuration."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from coterie.cli.option_groups import MAX_LENGTH_FLAGS
from coterie.errors import JobError, format_size

if TYPE_CHECKING:
    from coterie.capacity.model_plan import ModelPlan
    from coterie.model_split import StageMachine
    from coterie.planner.split.memory import Work

DEFAULT_BATCH = 8
EXAMPLE_TOKENS = 256
CONTEXT_TOKENS = 1024


def _option(text: str, *names: str, **settings: Any) -> Any:
    return typer.Option(*names, help=text, **settings)


def _count(text: str, *flags: str) -> Any:
    return _option(text, *flags, metavar="N", min=1, max=1 << 20)


@dataclass(frozen=True, kw_only=True)
class ModelPlanOptions:
    model: Annotated[
        str | None,
        _option(
            "Plan for this model on the Hugging Face Hub or in a folder, instead of a job. No "
            "weights are downloaded.",
            metavar="NAME",
        ),
    ] = None
    agents: Annotated[
        int | None, _count("Plan for this many agents on this machine, instead of a cluster.")
    ] = None
    memory: Annotated[str | None, _option("The memory of each of them.", metavar="2GB")] = None
    stages: Annotated[int | None, _count("Split the model into this many stages.")] = None
    bits: Annotated[int | None, _count("Store frozen weights in 32, 16, 8 or 4 bits.")] = None
    full: Annotated[bool, _option("Train all weights instead of a LoRA adapter.", "--full")] = False
    batch: Annotated[int | None, _count("The examples in one step. Defaults to 8.")] = None
    tokens: Annotated[
        int | None,
        _count(
            "The tokens of an example or a conversation. Defaults to 256, or 1024 for serving.",
            *MAX_LENGTH_FLAGS,
        ),
    ] = None

    def given(self, *names: str) -> str:
        """Return the first of these options that was given, or of all if none are named."""
        names = names or tuple(each.name for each in fields(ModelPlanOptions))
        flag = next((f"--{name}" for name in names if getattr(self, name)), "")
        return MAX_LENGTH_FLAGS[0] if flag in MAX_LENGTH_FLAGS else flag


def plan_model(options: ModelPlanOptions, cluster: Path | None, serves: bool) -> ModelPlan:
    """Plan for the machines of a cluster file, or else for agents on this machine."""
    from coterie.capacity.model_plan import described_machines
    from coterie.config.cluster import load_cluster
    from coterie.model_split import Generation, Training

    _check(options, cluster is not None, serves)
    machines = described_machines(load_cluster(cluster)) if cluster else _local_machines(options)
    batch = options.batch or DEFAULT_BATCH
    tokens = options.tokens or EXAMPLE_TOKENS
    training = Training(batch * tokens, tokens, batch, trains_all=options.full, bits=options.bits)
    generation = Generation(options.tokens or CONTEXT_TOKENS, bits=options.bits)
    plan = _plan(options, generation if serves else training, machines)
    if options.memory is None:
        return plan
    return replace(plan, notes=(*plan.notes, *_memory_notes(machines)))


def _plan(options: ModelPlanOptions, work: Work, machines: list[StageMachine]) -> ModelPlan:
    from coterie.capacity.model_plan import ModelPlan
    from coterie.config.language_model import LoraSpec
    from coterie.data.pretrained.weights import ModelSource
    from coterie.llm.models.size import model_size
    from coterie.llm.quantization.quantized import check_bits, check_trainable, quantization_of
    from coterie.model_split import Generation
    from coterie.shards.split_size import split_size
    from coterie.stages.generation.check import check_generation

    source = ModelSource.named(str(options.model))
    serves = isinstance(work, Generation)
    lora = None if serves or options.full else LoraSpec()
    if quantization := quantization_of(source.config):
        check_bits(source.name, quantization, options.bits)
        if options.full:
            check_trainable(source.name, quantization, trains_all=True)
    try:
        size = split_size(source, lora, serves)
        if serves:
            check_generation(source)
    except JobError as refusal:
        if options.given("stages", "bits"):
            raise
        return ModelPlan.without_split(model_size(source, lora, serves), work, machines, refusal)
    return ModelPlan.of(size, work, machines, options.stages)


def _memory_notes(machines: list[StageMachine]) -> list[str]:
    """Say so if the agents have more memory than this machine could give them."""
    from coterie.machine.compute.memory_limit import agent_memory_bytes

    named_bytes = machines[0].memory_bytes
    if (here_bytes := agent_memory_bytes(named_bytes, len(machines))) >= named_bytes:
        return []
    return [
        f"The plan assumes {format_size(named_bytes, 'GB')} for each agent, but this machine has "
        f"only {format_size(here_bytes, 'GB')} for each. The speeds are those of this machine. "
        "Describe other machines with --cluster."
    ]


def _check(options: ModelPlanOptions, has_cluster: bool, serves: bool) -> None:
    if not options.model:
        raise JobError(f"{options.given()} applies only to a language model. Add --model NAME.")
    if options.bits not in (None, 32, 16, 8, 4):
        raise JobError(f"--bits is {options.bits}. Use 32, 16, 8 or 4.")
    conflicts = {
        "--cluster": has_cluster and options.given("agents", "memory"),
        "--serve": serves and options.given("full", "batch"),
        "--full": options.full and options.given("bits"),
    }
    for name, other in conflicts.items():
        if other:
            raise JobError(f"{name} cannot be combined with {other}. Remove one of them.")


def _local_machines(options: ModelPlanOptions) -> list[StageMachine]:
    from coterie.machine.compute.device_speed import measure_each_device
    from coterie.machine.compute.devices import announce_device, visible_gpus
    from coterie.machine.compute.memory_limit import memory_bytes_by_agent, parse_size
    from coterie.machine.compute.precision import default_cpu_bits, default_gpu_bits
    from coterie.machine.compute.torch_device import best_device
    from coterie.machine.limits.resources import granted_cores
    from coterie.model_split import StageMachine
    from coterie.planner.split.memory import PROCESS_BYTES

    num_devices = max(1, len(visible_gpus()))
    num_agents = options.agents or num_devices
    limit = None if options.memory is None else parse_size(options.memory)
    announce_device(num_agents=num_agents)
    measured = measure_each_device(best_device(), min(num_devices, num_agents))
    gpu_bits = default_gpu_bits(best_device())
    cpu_bits = default_cpu_bits(best_device()) if options.full else 32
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
