"""Serves trained models over HTTP. `coterie serve`, `coterie resume` and the pool all call this.

1. `serve` checks the settings and opens the port, so that a mistake is reported before a model
   loads.
2. It finds the models, and opens the server's event log.
3. It chooses where the model runs, and passes a `ServeSession` to that route in `servers/`.

Modules are imported where they are needed, because the packages of a server are optional, and each
route needs only some of them.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.errors import JobError
from coterie.launch.display.output import WriteOutput
from coterie.launch.display.screens import open_dashboard
from coterie.launch.display.waiting import wait_until
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.launch.inference.servers.restart_file import read_restart_file, write_restart_file
from coterie.launch.inference.servers.session import ServeSession
from coterie.machine.compute.devices import announce_device, find_devices
from coterie.machine.host.keep_awake import has_requests, keep_awake
from coterie.runs.folder.find_run import is_run

if TYPE_CHECKING:
    from coterie.serving.loading.source import Source
    from coterie.serving.replicas.invitation import Invitation


def serve(sources: Sequence[str], settings: ServeSettings, report: WriteOutput) -> None:
    """Serve one model, or several adapters of one base model, until this process is stopped.

    Args:
        sources: The names or folders of runs, or files or folders with weights.
        settings: How they are served.
        report: Receives the server's address, and the instructions for machines that join.

    Raises:
        CoterieError: If the settings are invalid, or the server cannot start.
    """
    if settings.invite and not settings.listen:  # The HTTP API keeps its own --host.
        settings = replace(settings, listen="*:0")
    settings.check_start(len(sources))
    from coterie.serving.http.access import Access
    from coterie.serving.http.endpoint import Endpoint
    from coterie.serving.http.server import serving_health_checks
    from coterie.serving.loading.source import find_sources
    from coterie.serving.models.model import joined
    from coterie.serving.serving_log import ServingLog

    access = Access.choose(settings.host, settings.token_file, settings.allow_origin or ())
    endpoint = Endpoint.open(settings.host, settings.port, settings.tls_cert, settings.tls_key)
    if settings.grpc_port is not None:
        endpoint = endpoint.with_grpc(settings.grpc_port)

    # Kubernetes restarts a server that fails its health checks while it waits or loads.
    with serving_health_checks(endpoint) if settings.wait else nullcontext():
        if settings.wait:
            for source in sources:
                wait_until(partial(has_weights, source, settings), f"weights in {source}")
        found = find_sources(sources, settings.runs)
        names = [settings.name or each.name for each in found]
        with (
            open_dashboard(settings.dashboard, report) as show_run,
            ServingLog.open(settings.runs, joined(names), settings.log_to) as log,
        ):
            if log.folder:
                show_run(log.folder)
                if not settings.log_to:  # The owner of a given folder already has the settings.
                    write_restart_file(log.folder, sources, settings)
            pinned = _pin_runs(sources, found)
            if len(found) == 1 and pinned != list(sources):
                settings = replace(settings, name=names[0])  # The path may give another name.
            session = ServeSession(pinned, names, settings, access, endpoint, log, report)
            _run_route(session, _with_code_root(found[0], settings.code_root))


def resume_server(folder: Path, report: WriteOutput, has_dashboard: bool = False) -> None:
    """Serve again as the server with this log folder did, from the same working folder."""
    folder = folder.resolve()
    working_folder, sources, settings = read_restart_file(folder)
    try:
        os.chdir(working_folder)
    except OSError as error:
        raise JobError(
            f"Cannot enter the server's working folder: {error}. Run `coterie serve` again."
        ) from None
    has_dashboard = has_dashboard or settings.dashboard
    serve(sources, replace(settings, log_to=folder, dashboard=has_dashboard), report)


def has_weights(source: str, settings: ServeSettings) -> bool:
    """Return whether a source can be served yet. Raise JobError if waiting cannot help."""
    from coterie.data.pretrained.gguf_files import UnusableFileError
    from coterie.serving.loading.source import Source

    try:
        found = Source.find(source, settings.runs)
    except JobError as error:
        if is_run(source, settings.runs) or isinstance(error, UnusableFileError):
            raise
        return False
    return bool(found.newest_version(settings.step))


def open_server_invitation(
    source: Source, settings: ServeSettings, report: WriteOutput
) -> AbstractContextManager[Invitation | None]:
    """Let other machines join, if the settings ask for that."""
    if not settings.listen:
        return nullcontext()
    from coterie.launch.inference.inviting import InvitationSettings, open_invitation
    from coterie.launch.jobs.open_job import can_ship

    ships_code = settings.ship
    if settings.invite and source.job:
        ships_code |= can_ship(source.job.model_copy(update={"root": source.root}))
    terms = InvitationSettings(settings.listen, settings.invite, ships_code, settings.keys)
    return open_invitation(source, settings.step, terms, report)


def _pin_runs(sources: Sequence[str], found: Sequence[Source]) -> list[str]:
    """Name runs by their paths, so that no replica or reload takes a newer run of the same job."""
    pinned = []
    for given, source in zip(sources, found, strict=True):
        # Requests choose among several adapters by name, so a path must not change that name.
        keeps_name = len(found) == 1 or source.path.name == source.name
        if not (source.is_run and keeps_name):
            pinned.append(given)
        elif source.learner:
            pinned.append(f"{source.path.as_posix()}/{source.learner}")
        else:
            pinned.append(source.path.as_posix())
    return pinned


def _with_code_root(source: Source, code_root: Path | None) -> Source:
    """Return the source with the copy of its job's code that the pool has made."""
    if code_root is None or source.job is None:
        return source
    if not code_root.is_dir():
        raise JobError(f"The copy of the code in {code_root} is gone. Submit the job again.")
    return replace(source, job=source.job.model_copy(update={"root": str(code_root.absolute())}))


@keep_awake(has_requests)
def _run_route(session: ServeSession, source: Source) -> None:
    settings = session.settings
    placement = settings.place(source, len(session.sources))
    settings.check_route(placement, source.name)
    announce_device(settings.device, placement.num_local)
    with open_server_invitation(source, settings, session.write_output) as invitation:
        if settings.engine == "ray":
            from coterie.launch.inference.servers.on_ray import serve_on_ray

            serve_on_ray(session, source)
        elif placement.route == "split":
            from coterie.launch.inference.servers.split import serve_on_agents

            serve_on_agents(session, source, placement.num_local, invitation)
        elif placement.route == "traced":
            from coterie.launch.inference.servers.traced import serve_in_stages

            serve_in_stages(session, source, placement.num_local, invitation)
        elif placement.num_local > 1 or invitation or _needs_own_process(settings.device):
            from coterie.launch.inference.servers.replicas import serve_with_replicas

            serve_with_replicas(session, source, invitation)
        else:
            from coterie.launch.inference.servers.alone import serve_alone

            serve_alone(session)


def _needs_own_process(device: str) -> bool:
    """Return whether the model runs on a device that only a new process can use after a failure."""
    kind = device.partition(":")[0] or find_devices().kind
    return kind in ("cuda", "xpu")
