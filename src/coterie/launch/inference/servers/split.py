"""Serves a language model whose layers are split over several agents."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from coterie.launch.inference.on_agents import SplitModel
from coterie.launch.inference.servers.session import ServeSession
from coterie.serving.http.app import ServingApp
from coterie.serving.http.server import Server
from coterie.serving.replicas.router import MIN_WAIT_S

if TYPE_CHECKING:
    from coterie.serving.loading.source import Source
    from coterie.serving.replicas.invitation import Invitation


def serve_on_agents(
    session: ServeSession, source: Source, num_local: int, invitation: Invitation | None
) -> None:
    """Serve a language model until this process is stopped."""
    settings = session.settings
    source = replace(source, name=settings.name or source.name)
    split = SplitModel(source, settings, settings.max_batch, settings.use_keys, settings.runs)
    if not num_local:  # Requests then have to wait for machines to join.
        split.engine.outage_wait_s = max(settings.max_wait_s, MIN_WAIT_S)
    with split.running(
        num_local, session.tell, session.tell_plan, invitation, follows_run=True
    ) as keeper:
        app = ServingApp(split.model, settings.limits, session.access)
        context = split.model.context if keeper.plan else None  # Otherwise the plan will say it.
        report = partial(session.report, source.name, keeper.version, True, context)
        server = Server(app, session.endpoint, report)

        def follow_state() -> None:
            server.should_exit |= split.engine.failure is not None
            app.is_ready = split.engine.is_ready and not server.should_exit
            if app.model.version != keeper.version:
                app.replace_model(replace(app.model, version=keeper.version))  # type: ignore[type-var]

        keeper.on_state = follow_state
        split.engine.is_ending = lambda: server.should_exit
        follow_state()
        with (
            session.log.reporting(app.figures),
            session.reporting_demand(
                app.figures, lambda: keeper.capacity() if server.started else None
            ),
        ):
            server.run()
