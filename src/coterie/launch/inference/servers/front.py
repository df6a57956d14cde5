"""Runs the HTTP server that forwards requests to replicas or to pipelines of stages."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

from coterie.launch.inference.servers.session import ServeSession
from coterie.serving.demand import Capacity
from coterie.serving.http.body import BodyReader
from coterie.serving.http.server import Server
from coterie.serving.replicas.front import FrontApp
from coterie.serving.replicas.router import ReplicaRouter


def run_front(
    session: ServeSession,
    name: str,
    open_router: Callable[[], AbstractAsyncContextManager[ReplicaRouter]],
    has_single_replica: bool = False,
) -> None:
    """Forward requests to replicas, and raise their error if they fail to start."""
    limits = session.settings.limits
    bodies = BodyReader(limits.max_body_bytes, limits.max_held_bytes)
    front = FrontApp(name, open_router, bodies, session.access)
    front.has_single_replica = has_single_replica

    def capacity() -> Capacity | None:
        return front.router.capacity() if front.router else None

    # The caller reports a failed start, so uvicorn must not log it as well.
    logging.getLogger("uvicorn.error").addFilter(lambda _: front.router is not None)
    try:
        with (
            session.log.reporting(front.figures, front.replica_figures),
            session.reporting_demand(front.figures, capacity),
        ):
            Server(front, session.endpoint).run()
    except SystemExit:  # This is how uvicorn ends after a failed start.
        if front.failure is None:
            raise
        raise front.failure from None
