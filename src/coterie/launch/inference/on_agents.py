"""Runs a language model on several agents, for a chat or a server."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.errors import JobError
from coterie.launch.display.output import warn_if_newer_run
from coterie.launch.inference.settings import PlacementSettings
from coterie.machine.compute.memory_limit import agent_memory_bytes, share_bytes
from coterie.machine.limits.resources import memory_available_bytes

if TYPE_CHECKING:
    from coterie.serving.loading.source import Source
    from coterie.serving.models.language_model import LanguageModel
    from coterie.serving.stages.generation_keeper import SplitSettings
    from coterie.serving.stages.generation_service import GenerationService
    from coterie.stages.open_pool import PoolSettings

OWN_AGENTS = "stage-"


def chat_needs_agents(options: PlacementSettings, name: str, runs: Path) -> bool:
    """Check whether the options ask for agents, or for bits in which the model does not fit."""
    from coterie.serving.loading.source import Source

    if options.has_agents or options.num_stages != 1:
        return True
    bits = options.bits
    return bits is not None and not fits_here(Source.find(name, runs), bits, options.device, 1)


def fits_here(source: Source, bits: int, device: str, num_copies: int) -> bool:
    from coterie.machine.compute.devices import find_devices
    from coterie.serving.stages.generation_weights import fits_in_bits

    if is_gpu := (device or find_devices().kind) != "cpu":
        memory_bytes = agent_memory_bytes(None, num_copies)
    else:
        memory_bytes = share_bytes(None, memory_available_bytes(), num_copies)
    return fits_in_bits(source, bits, memory_bytes, is_gpu)


@contextmanager
def open_on_agents(name: str, options: PlacementSettings, runs: Path) -> Iterator[LanguageModel]:
    """Yield a language model for one user, whose agents end with the context."""
    from coterie.machine.compute.devices import announce_device
    from coterie.serving.loading.source import Source
    from coterie.serving.stages.generation_service import GenerationService
    from coterie.stages.open_pool import open_pool

    def tell(agent: str, state: str, reason: str) -> None:
        if reason:
            print(f"{agent} {state}: {reason}", file=sys.stderr, flush=True)

    warn_if_newer_run(name, runs)
    source = Source.find(name, runs)
    announce_device(options.device, options.num_local)
    pool = pool_settings(options, source)
    service = GenerationService(source, options.step, options.use_keys, 1, options.context)
    set_speculation(service, options, runs)
    settings = replace(split_settings(options, source), on_change=tell)
    with service.running(partial(open_pool, pool, tell), settings):
        yield service.model


def set_speculation(service: GenerationService, options: PlacementSettings, runs: Path) -> None:
    speculator = service.engine.speculator
    speculator.is_enabled = options.speculation
    speculator.model = options.with_draft(service.model, runs).draft


def pool_settings(options: PlacementSettings, source: Source) -> PoolSettings:
    from coterie.stages.open_pool import PoolSettings

    if options.model:
        raise JobError("A language model is built from its configuration. Remove --model.")
    return PoolSettings(
        [f"{OWN_AGENTS}{index}" for index in range(options.num_local)],
        memory_bytes=options.memory_bytes,
        root=Path(source.root),
        service="generate",
        device=options.device,
        job=source.job_for_agents,
        offer={"model": source.name},
    )


def split_settings(options: PlacementSettings, source: Source) -> SplitSettings:
    from coterie.serving.loading.in_bits import bits_warning
    from coterie.serving.loading.load import say_once
    from coterie.serving.stages.generation_keeper import SplitSettings

    say_once(bits_warning(source, options.bits))
    # An adapter has learned to correct the weights in the precision that it was trained with.
    bits = options.bits or getattr(source.spec, "bits", None)
    return SplitSettings(
        options.num_stages if options.stages else None, bits, context_tokens=options.context
    )
