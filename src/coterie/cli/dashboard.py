"""The command dashboard, and the option --dashboard of commands that learn or serve."""

from __future__ import annotations

import os
import re
import secrets
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from coterie.cli.option_groups import expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    RunsFolder,
    WriteOutput,
    command_output,
    complete_run,
    find_run,
)
from coterie.errors import JobError
from coterie.machine.addresses import MAX_PORT
from coterie.runs.event_text import EventCallback
from coterie.runs.liveness import mark_alive

if TYPE_CHECKING:
    from coterie.monitor.dashboard.catalog import RunCatalog
    from coterie.serving.http.endpoint import Endpoint

PACKAGES = ("starlette", "orjson", "prometheus_client", "uvicorn")
DEFAULT_PORT = 8900
VARIABLES = "COTERIE_DASHBOARD_"  # then HOST, PORT, TOKEN or TOKEN_FILE

WithDashboard = Annotated[
    bool, typer.Option("--dashboard", help="Show the run in a browser while it goes on.")
]


@dataclass(frozen=True)
class DashboardOptions:
    """Where a dashboard listens, and for whom; the environment says what options leave open."""

    host: Annotated[str, typer.Option(help="To listen on; by default 127.0.0.1.")] = ""
    port: Annotated[
        int | None,
        typer.Option(min=0, max=MAX_PORT, help="To listen on; by default 8900, or any free one."),
    ] = None
    token_file: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Holds the token that viewers need; made if missing."),
    ] = None
    tls_cert: Annotated[
        Path | None, typer.Option(metavar="FILE", help="A certificate in PEM, for https.")
    ] = None
    tls_key: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Its key, if that is in another file.")
    ] = None

    def given_token(self) -> str:
        """The token of a file or the environment; empty if there is none."""
        from coterie.serving.http.access import TOKEN, Access

        if file := self.token_file or _variable("TOKEN_FILE"):
            return Access.choose(self.host, Path(file)).token
        if (token := _variable("TOKEN")) and not re.fullmatch(TOKEN, token):
            raise JobError(
                f"expected at least 8 letters, digits and signs in {VARIABLES}TOKEN, found "
                "something else; correct it, or unset it to have a token made"
            )
        return token

    def listen(self) -> Endpoint:
        """Listen on the wanted port; if none is wanted, on the usual one or any other."""
        if self.port is not None:
            return self._listen_on(self.port)
        if not (port := _variable("PORT")) or port.startswith("tcp:"):
            # The latter is set by Kubernetes beside a service that is called coterie-dashboard.
            with suppress(JobError):
                return self._listen_on(DEFAULT_PORT)
            return self._listen_on(0)
        if not (port.isdecimal() and int(port) <= MAX_PORT):
            raise JobError(f"expected 0..{MAX_PORT} in {VARIABLES}PORT, found {port!r}; correct it")
        return self._listen_on(int(port))

    def _listen_on(self, port: int) -> Endpoint:
        from coterie.serving.http.endpoint import Endpoint

        host = self.host or _variable("HOST") or "127.0.0.1"
        endpoint = Endpoint.open(host, port, self.tls_cert, self.tls_key)
        endpoint.sock.listen()
        return endpoint


@expand_options(DashboardOptions)
def dashboard(
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[RUN]...",
            help="Names or folders of runs; by default all.",
            autocompletion=complete_run,
        ),
    ] = None,
    options: DashboardOptions = DashboardOptions(),
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Show runs in a browser, while they go on or afterwards, until Ctrl-C or SIGTERM."""
    with command_output(as_json) as write_output, suppress(KeyboardInterrupt):
        folders = [find_run(name, runs) for name in names or ()]
        catalog = _catalog(folders, None if folders else runs)
        with _answering(catalog, options) as url:
            signal.signal(signal.SIGTERM, signal.default_int_handler)
            empty = [] if catalog.folders() else [f"There is no run in {runs} yet."]
            end = "Ctrl-C ends the dashboard; runs go on."
            write_output({"url": url}, [f"Dashboard: {url}", *empty, end])
            while True:
                mark_alive()
                time.sleep(1)


@contextmanager
def open_dashboard(is_wanted: bool, write_output: WriteOutput) -> Iterator[Callable[[Path], None]]:
    """A dashboard beside a command, if it is wanted: the function that shows a run folder in it."""
    if not is_wanted:
        yield lambda folder: None
        return
    catalog = _catalog([], None)
    with _answering(catalog, DashboardOptions(), is_beside=True) as url:
        write_output(None, [f"Dashboard: {url}"])
        yield catalog.add


@contextmanager
def events_to_dashboard(
    is_wanted: bool, show: EventCallback, write_output: WriteOutput
) -> Iterator[EventCallback]:
    """Show events and, if it is wanted, their run in a dashboard."""
    with open_dashboard(is_wanted, write_output) as show_run:

        def show_event(event: dict[str, Any]) -> None:
            if event["kind"] == "run":
                show_run(Path(event["folder"]))
            show(event)

        yield show_event if is_wanted else show


def _variable(name: str) -> str:
    return os.environ.get(VARIABLES + name, "").strip()


def _catalog(folders: list[Path], runs: Path | None) -> RunCatalog:
    from coterie.config.installed import require_package

    for package in PACKAGES:
        require_package(package, "the dashboard")
    from coterie.monitor.dashboard.catalog import RunCatalog

    return RunCatalog(folders, runs)


@contextmanager
def _answering(
    catalog: RunCatalog, options: DashboardOptions, is_beside: bool = False
) -> Iterator[str]:
    """Answer browsers; the link, with the token unless that is the user's own secret."""
    from coterie.monitor.dashboard.app import Dashboard
    from coterie.monitor.dashboard.server import running

    try:
        given, endpoint = options.given_token(), options.listen()
    except JobError as error:
        if not is_beside:
            raise
        # The advice names options, which other commands lack or use for something else.
        found = str(error).partition("; ")[0]
        raise JobError(f"--dashboard: {found}; correct the variables {VARIABLES}*") from None
    token = given or secrets.token_urlsafe(16)
    link = f"{endpoint.url}/" if given else f"{endpoint.url}/#token={token}"
    with running(Dashboard(catalog, token), endpoint.sock, endpoint.certificate, endpoint.key):
        yield link
