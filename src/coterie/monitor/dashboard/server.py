"""Runs a dashboard in a thread, so that the command keeps control of signals and logging."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import uvicorn

from coterie.monitor.dashboard.app import Dashboard

CLOSE_TIMEOUT_S = 3  # Browsers get this long to receive the last update.


@contextmanager
def running(
    dashboard: Dashboard,
    listener: socket.socket,
    certificate: Path | None = None,
    key: Path | None = None,
) -> Iterator[None]:
    """Serve on a listening socket until the context exits."""
    config = uvicorn.Config(
        dashboard.app,
        lifespan="off",
        ws="none",
        log_config=None,
        access_log=False,
        server_header=False,
        timeout_graceful_shutdown=CLOSE_TIMEOUT_S,
        ssl_certfile=certificate,
        ssl_keyfile=key,
    )
    server, loop = uvicorn.Server(config), asyncio.new_event_loop()

    def serve() -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner, closing(listener):
            runner.run(server.serve([listener]))

    thread = threading.Thread(target=serve, name="dashboard", daemon=True)
    thread.start()
    try:
        yield
    finally:
        if not loop.is_closed():
            loop.call_soon_threadsafe(dashboard.closing.set)
        server.should_exit = True
        thread.join()
