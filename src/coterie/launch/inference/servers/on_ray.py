"""Runs the replicas of `coterie serve` on Ray Serve."""

from __future__ import annotations

import logging
import os
import signal
import threading
from dataclasses import asdict, replace
from typing import Any

from coterie.cluster.host.ray_workers import with_token_auth
from coterie.config.engine import AUTO, LOCAL, Engine
from coterie.config.installed import require_package
from coterie.engines.ray.cluster_probe import find_cluster, verify_access
from coterie.engines.ray.serve_replica import RunHost, ServeArguments
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.launch.inference.servers.session import ServeSession
from coterie.runs.log import events
from coterie.serving.http.app import RUNS_ALONE
from coterie.serving.http.endpoint import Endpoint
from coterie.serving.loading.source import Source
from coterie.serving.serving_log import REPORT_S, merge_reports


def serve_on_ray(session: ServeSession, source: Source) -> None:
    """Serve requests on a Ray cluster until this process is stopped."""
    settings = session.settings
    host = _host(source, settings)
    version = source.weights(settings.step).version
    given = {
        key: each for key, each in asdict(settings).items() if key in ServeArguments.model_fields
    }
    given |= {"name": settings.name or source.name, "use": settings.use_keys, "token_file": ""}
    arguments = ServeArguments(source=str(host.source.path), **given)
    address = _find_cluster(settings.ray_address or AUTO)
    from coterie.engines.ray.serve_app import connected, deployed

    with (
        connected(address, _hand_over(session.endpoint)),
        deployed(arguments, session.access, host, settings.replicas) as ask_host,
    ):
        is_ended = threading.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: is_ended.set())
        obstacle = ask_host("obstacle")
        if obstacle:
            logging.getLogger("coterie.serving").warning(RUNS_ALONE, arguments.name, obstacle)
        context = ask_host("context")
        session.report(arguments.name, version, context is not None, context)
        while not is_ended.wait(REPORT_S):
            reports = ask_host("take_reports")
            if reports:
                session.log.write(events.Serving(**merge_reports(reports)))


def _host(source: Source, settings: ServeSettings) -> RunHost:
    """Build the run's host with absolute paths, since Ray's processes start in another folder."""
    source.check_base()  # The nodes of the cluster read the base model from its own folder.
    job = source.job and source.job.model_copy(update={"root": os.path.abspath(source.root)})
    return RunHost(
        replace(source, path=source.path.resolve(), job=job), settings.step, settings.ship
    )


def _find_cluster(address: str) -> str:
    """Return the address of a usable cluster, and set the variables that Ray reads on import."""
    for package in ("ray", "fastapi"):
        require_package(package, "--engine ray")
    if Engine(kind="ray", address=address).address != LOCAL:
        address = find_cluster(address, os.environ, "--ray-address")
        verify_access(address)
    else:
        # Ray kills a proxy after three failed checks, and a busy machine needs more than 3 x 5 s.
        os.environ.setdefault("RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S", "20")
    os.environ.update(with_token_auth(os.environ))
    return address


def _hand_over(endpoint: Endpoint) -> dict[str, Any]:
    """Release the endpoint's address, and return the options with which Ray's proxies bind it."""
    endpoint.stand_in.close()
    endpoint.sock.close()
    options: dict[str, Any] = {"host": endpoint.host, "port": endpoint.port}
    if endpoint.certificate:
        options["ssl_certfile"] = str(endpoint.certificate.resolve())
        options["ssl_keyfile"] = str((endpoint.key or endpoint.certificate).resolve())
    return options
