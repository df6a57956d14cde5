"""Decides whether `serve`, `chat` and `predict` split a model, and how many processes hold it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from coterie.launch.inference.settings import PlacementSettings
from coterie.machine.compute import devices
from coterie.machine.compute.memory_limit import agent_memory_bytes, share_bytes
from coterie.machine.limits.resources import MEMORY_FRACTION, memory_available_bytes

if TYPE_CHECKING:
    from coterie.serving.loading.source import Source

# Weights grow at most from 4 to 32 bits, and loading may need twice their memory.
MAX_GROWTH = 16


@dataclass(frozen=True)
class PlacementRules:
    """The intended differences between the commands. The defaults are those of `chat`."""

    num_replicas: int = 1
    """The number of local copies of the model or of its pipeline."""
    is_open: bool = False
    """Whether other machines can join, so that this one need not hold every stage."""
    agents_are_replicas: bool = False
    """Whether `--agents` counts copies and defaults to one per GPU, instead of asking to split."""
    keeps_headroom: bool = False
    """Whether a model is split once it exceeds an agent's default share of the memory.

    Otherwise, it is split only if it exceeds all memory of its GPU and there are further GPUs.
    """
    replicas_support_bits: bool = True
    """Whether all replicas, including those on other machines, can apply `--bits`."""
    traces_other_models: bool = False
    """Whether `--stages` also applies to models other than causal language models."""
    can_split: bool = True
    """Whether the command can use stages, which return no logits and hold only one adapter."""


@dataclass(frozen=True)
class Placement:
    """Where a model runs.

    The route is "whole" if each process holds all layers, "split" for the stages of a language
    model, and "traced" for those of another model.
    """

    route: Literal["whole", "split", "traced"]
    num_local: int  # the processes on this machine that hold weights


def choose_placement(
    source: Source, settings: PlacementSettings, rules: PlacementRules
) -> Placement:
    """Choose the route of a model and its number of local processes, without reading weights.

    Call this before the model is opened. The planner later divides a split model among the agents.

    Raises:
        JobError: If `--bits` is given for a model that does not support it.
    """
    num_replicas = rules.num_replicas
    if rules.agents_are_replicas:
        num_replicas = _count_agents(settings, rules)
    if not rules.can_split:
        return Placement("whole", num_replicas)
    if _needs_split(source, settings, rules, max(1, num_replicas)):
        return Placement("split", _count_agents(settings, rules))
    if settings.num_stages != 1:
        return Placement("traced", _count_agents(settings, rules))
    return Placement("whole", num_replicas)


def _needs_split(
    source: Source, settings: PlacementSettings, rules: PlacementRules, num_copies: int
) -> bool:
    if settings.memory is not None:
        return True
    if settings.agents is not None and not rules.agents_are_replicas:
        return True
    if settings.bits and not rules.replicas_support_bits:
        return True
    if settings.num_stages != 1:
        if settings.bits or not rules.traces_other_models:
            return True
        return _may_be_causal(source, settings) and _is_causal(source)
    if not (settings.bits or _may_be_causal(source, settings)):
        return False
    if rules.keeps_headroom:
        return not _fits(source, settings, _budget_bytes(settings.device, num_copies))
    if settings.stages or _count_gpus(settings.device) < 2:
        return False
    # Stages lack some features, so a model that can be loaded whole stays whole.
    total_bytes = int(_budget_bytes(settings.device, num_copies) / MEMORY_FRACTION)
    return not _fits(source, settings, total_bytes)


def _count_agents(settings: PlacementSettings, rules: PlacementRules) -> int:
    """Return the number of local agents. Unless the options fix it, each GPU gets one."""
    if settings.agents is not None:
        return settings.agents
    if not rules.num_replicas:
        return 0
    num_needed = rules.num_replicas
    if settings.stages and settings.num_stages and not rules.is_open:
        num_needed *= settings.num_stages
        if not rules.agents_are_replicas:
            return num_needed
    return max(num_needed, _count_gpus(settings.device))


def _count_gpus(device: str) -> int:
    """Return the number of GPUs over which agents can be spread."""
    if device not in ("", "cuda"):
        return 0
    return len(devices.visible_gpus())


def _is_gpu(device: str) -> bool:
    return (device or devices.find_devices().kind) != "cpu"


def _budget_bytes(device: str, num_copies: int) -> int:
    """Return the memory that the smallest of some agents gets by default."""
    if not _is_gpu(device):
        return share_bytes(None, memory_available_bytes(), num_copies)
    found = devices.find_devices()
    for index, gpu in zip(found.indices, found.gpus, strict=True):
        if device == f"{found.kind}:{index}" and gpu.memory_bytes:
            return share_bytes(None, gpu.memory_bytes, num_copies)
    return agent_memory_bytes(None, num_copies)


def _may_be_causal(source: Source, settings: PlacementSettings) -> bool:
    """Rule out most other models without importing Transformers."""
    from coterie.config.language_model import LanguageModelSpec

    if settings.model:
        return False
    return source.is_huggingface or isinstance(source.spec, LanguageModelSpec)


def _is_causal(source: Source) -> bool:
    from coterie.serving.loading.pretrained import is_causal_source

    return is_causal_source(source)


def _fits(source: Source, settings: PlacementSettings, memory_bytes: int) -> bool:
    """Return whether one process can hold a model. A model that cannot be split has to."""
    if source.is_huggingface and not settings.bits:
        file_bytes = sum(each.stat().st_size for each in source.path.glob("*.safetensors"))
        if MAX_GROWTH * file_bytes <= memory_bytes:  # The exact test has to import torch.
            return True
    from coterie.serving.stages.generation_weights import fits_in_bits, fits_one_process

    if settings.bits:
        return fits_in_bits(source, settings.bits, memory_bytes, _is_gpu(settings.device))
    if not _is_causal(source):
        return True
    is_cuda = settings.device != "cpu" and bool(devices.visible_gpus())
    return fits_one_process(source, memory_bytes, is_cuda)
