"""Runs a language model on several agents for `coterie serve`."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from coterie.cli.models.serve_options import ServeOptions, ServeSession
from coterie.launch.display.output import warn_if_newer_run
from coterie.launch.inference.on_agents import (
    fits_here,
    pool_settings,
    set_speculation,
    split_settings,
)
from coterie.machine.compute.memory_limit import agent_memory_bytes

if TYPE_CHECKING:
    from coterie.serving.loading.source import Source
    from coterie.serving.replicas.invitation import Invitation


def needs_agents(options: ServeOptions, source: Source) -> bool:
    """Check whether the options ask for agents, or the model needs the machines that join."""
    from coterie.config.language_model import LanguageModelSpec

    if options.has_agents:
        return True
    if options.bits:  # Replicas on other machines would load the model in its own precision.
        is_alone = options.num_stages == 1 and not options.listen
        return not (is_alone and fits_here(source, options.bits, options.device, options.replicas))
    could_be_causal = source.is_huggingface or isinstance(source.spec, LanguageModelSpec)
    if not could_be_causal or options.model or (options.num_stages == 1 and not options.listen):
        return False
    from coterie.serving.loading.pretrained import is_causal_source
    from coterie.serving.stages.generation_weights import fits_one_process

    if not is_causal_source(source):
        return False
    memory_bytes = agent_memory_bytes(None, max(1, options.replicas))
    return options.num_stages != 1 or not fits_one_process(source, memory_bytes)


def serve_on_agents(session: ServeSession, source: Source, invitation: Invitation | None) -> None:
    """Serve a language model until this process is stopped."""
    from coterie.serving.http.app import ServingApp
    from coterie.serving.http.server import Server
    from coterie.serving.replicas.pool import MIN_WAIT_S
    from coterie.serving.stages.generation_service import GenerationService
    from coterie.stages.open_pool import open_pool

    options = session.options
    warn_if_newer_run(session.source, session.runs)
    source = replace(source, name=options.name or source.name)
    pool = pool_settings(options, source)
    settings = replace(
        split_settings(options, source),
        can_grow=invitation is not None,
        on_change=session.tell,
        on_plan=session.tell_plan,
    )
    service = GenerationService(
        source, options.step, options.use_keys, options.max_batch, options.context
    )
    set_speculation(service, options, session.runs)
    if not options.num_local:
        service.engine.outage_wait_s = max(options.max_wait_s, MIN_WAIT_S)
    opening = partial(open_pool, invitation.extend(pool) if invitation else pool, session.tell)
    with service.running(opening, settings, follows_run=True) as keeper:
        app = ServingApp(service.model, options.limits, session.access)
        context = service.model.context if keeper.plan else None  # Otherwise the plan will say it.
        report = partial(session.report, source.name, keeper.version, True, context)
        server = Server(app, session.endpoint, report)

        def follow_state() -> None:
            server.should_exit |= service.engine.failure is not None
            app.is_ready = service.engine.is_ready and not server.should_exit
            if app.model.version != keeper.version:
                app.replace_model(replace(app.model, version=keeper.version))  # type: ignore[type-var]

        keeper.on_state = follow_state
        service.engine.is_ending = lambda: server.should_exit
        follow_state()
        with (
            session.log.reporting(app.figures),
            session.reporting_demand(
                app.figures, lambda: keeper.capacity() if server.started else None
            ),
        ):
            server.run()
