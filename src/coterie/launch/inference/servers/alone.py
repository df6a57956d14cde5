"""Serves a whole model in the server's own process."""

from __future__ import annotations

from functools import partial

from coterie.launch.inference.servers.application import open_application
from coterie.launch.inference.servers.session import ServeSession
from coterie.serving.http.descriptions import can_chat, context_of, task_path
from coterie.serving.http.server import Server


def serve_alone(session: ServeSession) -> None:
    """Serve requests until this process is stopped."""
    with (
        open_application(session.sources, session.settings, session.access) as app,
        session.log.reporting(app.figures),
    ):
        model = app.model
        report = partial(
            session.report,
            model.name,
            model.version,
            can_chat(model),
            context_of(model),
            task_path(model),
        )
        Server(app, session.endpoint, report).run()
