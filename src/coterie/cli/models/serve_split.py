"""Runs a language model on several agents for `coterie serve` and `coterie chat`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.cli.models.model_options import warn_if_newer_run
from coterie.cli.models.serve_options import OWN_AGENTS, ServeOptions, ServeSession, SplitOptions
from coterie.errors import JobError
from coterie.machine.memory_limit import agent_memory_bytes, share_bytes
from coterie.machine.resources import memory_available_bytes

if TYPE_CHECKING:
    from coterie.serving.loading.source import Source
    from coterie.serving.models.language_model import LanguageModel
    from coterie.serving.replicas.invitation import Invitation
    from coterie.serving.stages.generation_keeper import SplitSettings
    from coterie.serving.stages.generation_service import GenerationService
    from coterie.stages.open_pool import PoolSettings


def needs_agents(options: ServeOptions, source: Source) -> bool:
    """Check whether the options ask for agents, or the model needs the machines that join."""
    from coterie.config.language_model import LanguageModelSpec

    if options.has_agents:
        return True
    if options.bits:  # Replicas on other machines would load the model in its own precision.
        is_alone = options.num_stages == 1 and not options.listen
        return not (is_alone and _fits_here(source, options.bits, options.device, options.replicas))
    could_be_causal = source.is_huggingface or isinstance(source.spec, LanguageModelSpec)
    if not could_be_causal or options.model or (options.num_stages == 1 and not options.listen):
        return False
    from coterie.serving.loading.pretrained import is_causal_source
    from coterie.serving.stages.generation_weights import fits_one_process

    if not is_causal_source(source):
        return False
    memory_bytes = agent_memory_bytes(None, options.replicas)
    return options.num_stages != 1 or not fits_one_process(source, memory_bytes)


def chat_needs_agents(options: SplitOptions, name: str, runs: Path) -> bool:
    """Check whether the options ask for agents, or for bits in which the model does not fit."""
    from coterie.serving.loading.source import Source

    if options.has_agents or options.num_stages != 1:
        return True
    bits = options.bits
    return bits is not None and not _fits_here(Source.find(name, runs), bits, options.device, 1)


def _fits_here(source: Source, bits: int, device: str, num_copies: int) -> bool:
    from coterie.machine.devices import find_devices
    from coterie.serving.stages.generation_weights import fits_in_bits

    if is_gpu := (device or find_devices().kind) != "cpu":
        memory_bytes = agent_memory_bytes(None, num_copies)
    else:
        memory_bytes = share_bytes(None, memory_available_bytes(), num_copies)
    return fits_in_bits(source, bits, memory_bytes, is_gpu)


def serve_on_agents(session: ServeSession, source: Source, invitation: Invitation | None) -> None:
    """Serve a language model until this process is stopped."""
    from coterie.serving.http.app import ServingApp
    from coterie.serving.http.server import Server
    from coterie.serving.stages.generation_service import GenerationService
    from coterie.stages.open_pool import open_pool

    options = session.options
    warn_if_newer_run(session.source, session.runs)
    source = replace(source, name=options.name or source.name)
    pool = _pool_settings(options, source)
    settings = replace(
        _split_settings(options, source),
        can_grow=invitation is not None,
        on_change=session.tell,
        on_plan=session.tell_plan,
    )
    service = GenerationService(source, options.step, options.use_keys, options.max_batch)
    _set_speculation(service, options, session.runs)
    opening = partial(open_pool, invitation.extend(pool) if invitation else pool, session.tell)
    with service.running(opening, settings, follows_run=True) as keeper:
        app = ServingApp(service.model, options.limits, session.access)
        report = partial(session.report, source.name, keeper.version, can_chat=True)
        server = Server(app, session.endpoint, report)

        def follow_state() -> None:
            server.should_exit |= service.engine.failure is not None
            app.is_ready = not service.engine.outage and not server.should_exit
            if app.model.version != keeper.version:
                app.replace_model(replace(app.model, version=keeper.version))  # type: ignore[type-var]

        keeper.on_state = follow_state
        service.engine.is_ending = lambda: server.should_exit
        follow_state()
        with session.log.reporting(app.figures):
            server.run()


@contextmanager
def open_on_agents(name: str, options: SplitOptions, runs: Path) -> Iterator[LanguageModel]:
    """Yield a language model for one user, whose agents end with the context."""
    from coterie.machine.devices import announce_device
    from coterie.serving.loading.source import Source
    from coterie.serving.stages.generation_service import GenerationService
    from coterie.stages.open_pool import open_pool

    def tell(agent: str, state: str, reason: str) -> None:
        if reason:
            print(f"{agent} {state}: {reason}", file=sys.stderr, flush=True)

    warn_if_newer_run(name, runs)
    source = Source.find(name, runs)
    announce_device(options.device, options.num_local)
    pool = _pool_settings(options, source)
    service = GenerationService(source, options.step, options.use_keys, max_running=1)
    _set_speculation(service, options, runs)
    settings = replace(_split_settings(options, source), on_change=tell)
    with service.running(partial(open_pool, pool, tell), settings):
        yield service.model


def _set_speculation(service: GenerationService, options: SplitOptions, runs: Path) -> None:
    speculator = service.engine.speculator
    speculator.is_enabled = options.speculation
    speculator.model = options.with_draft(service.model, runs).draft


def _pool_settings(options: SplitOptions, source: Source) -> PoolSettings:
    from coterie.stages.open_pool import PoolSettings

    if options.model:
        raise JobError("A language model is built from its configuration. Remove --model.")
    return PoolSettings(
        [f"{OWN_AGENTS}{index}" for index in range(options.num_local)],
        memory_bytes=options.memory_bytes,
        root=Path(source.root),
        service="generate",
        device=options.device,
        job=source.job,
        offer={"model": source.name},
    )


def _split_settings(options: SplitOptions, source: Source) -> SplitSettings:
    from coterie.serving.loading.in_bits import bits_warning
    from coterie.serving.loading.load import say_once
    from coterie.serving.stages.generation_keeper import SplitSettings

    say_once(bits_warning(source, options.bits))
    # An adapter has learned to correct the weights in the precision that it was trained with.
    bits = options.bits or getattr(source.spec, "bits", None)
    return SplitSettings(options.num_stages if options.stages else None, bits)
