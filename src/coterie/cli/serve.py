"""The command serve, which answers requests with a trained model."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.containers import wait_until
from coterie.cli.dashboard import open_dashboard
from coterie.cli.model_options import Source
from coterie.cli.option_groups import expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    RunsFolder,
    command_output,
)
from coterie.cli.serve_options import ServeOptions, ServeSession
from coterie.cli.serve_replicas import serve_with_replicas
from coterie.cli.serve_stages import serve_in_stages
from coterie.errors import JobError
from coterie.runs.find_run import is_run

if TYPE_CHECKING:
    from coterie.serving import source as sources
    from coterie.serving.http.access import Access
    from coterie.serving.http.app import ServingApp

PACKAGES = ("httptools", "orjson", "prometheus_client", "uvicorn")


@expand_options(ServeOptions)
def serve(
    source: Source,
    options: ServeOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Answer requests over HTTP with a trained model, until Ctrl-C or SIGTERM."""
    with command_output(as_json) as write_output:
        from coterie.config.installed import require_package

        options.check()
        for package in PACKAGES:
            require_package(package, "coterie serve")
        from coterie.serving import source as sources
        from coterie.serving.http.access import Access
        from coterie.serving.http.endpoint import Endpoint
        from coterie.serving.http.loading import answering_probes
        from coterie.serving.serving_log import ServingLog

        access = Access.choose(options.host, options.token_file)
        endpoint = Endpoint.open(options.host, options.port, options.tls_cert, options.tls_key)
        with answering_probes(endpoint) if options.wait else nullcontext():
            if options.wait:
                wait_until(lambda: _has_weights(source, options.step, runs), f"weights in {source}")
            found = sources.Source.find(source, runs)
            with (
                open_dashboard(options.dashboard, write_output) as show_run,
                ServingLog.open(runs, options.name or found.name) as log,
            ):
                if log.folder:
                    show_run(log.folder)
                session = ServeSession(source, runs, options, access, endpoint, log, write_output)
                _serve(session, found)


def _has_weights(source: str, step: str, runs: Path) -> bool:
    from coterie.serving import source as sources

    try:
        found = sources.Source.find(source, runs)
    except JobError:
        if is_run(source, runs):  # waiting would not mend it
            raise
        return False
    return bool(found.newest_version(step))


def _serve(session: ServeSession, source: sources.Source) -> None:
    options = session.options
    if options.engine == "ray":
        from coterie.cli.serve_ray import serve_on_ray

        serve_on_ray(session, source)
    elif options.num_stages != 1:
        serve_in_stages(session, source)
    elif options.replicas > 1 or options.listen:
        serve_with_replicas(session, source)
    else:
        _serve_alone(session)


def _serve_alone(session: ServeSession) -> None:
    """Answer requests in this process."""
    from coterie.serving.http.server import Server

    with (
        _application(session.source, session.options, session.runs, session.access) as app,
        session.log.reporting(app.figures),
    ):
        report = partial(session.report, app.model.name, app.model.version)
        Server(app, session.endpoint, report).run()


@expand_options(ServeOptions)
def replica(
    source: Source,
    replica_name: Annotated[str, typer.Argument()],
    options: ServeOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
) -> None:
    """Answer what a server forwards that has started this process."""
    with command_output(as_json=False):
        from coterie.serving.http.access import Access
        from coterie.serving.replicas.replica import run_child_replica

        with _application(source, options, runs, Access()) as app:
            run_child_replica(app, replica_name)


@contextmanager
def _application(
    source: str, options: ServeOptions, runs: Path, access: Access
) -> Iterator[ServingApp]:
    """The application that answers, with newer weights as soon as there are."""
    from coterie.serving.http.app import ServingApp
    from coterie.serving.open import newest_version
    from coterie.serving.replacing import NewerModels

    model = options.open_model(source, runs)
    app = ServingApp(model, options.limits, access)
    newer = NewerModels(
        lambda: newest_version(source, options.step, runs=runs),
        lambda: options.open_model(source, runs),
    )
    with newer.replacing(model, app.replace_model):
        yield app
