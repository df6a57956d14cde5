"""The `dashboard` command, and the `--dashboard` option of other commands."""

from __future__ import annotations

import signal
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

from coterie.cli.option_groups import expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    RunsFolder,
    command_output,
    complete_run,
    find_run,
)
from coterie.launch.display.screens import DashboardSettings, open_catalog, serving_dashboard
from coterie.machine.network.addresses import MAX_PORT
from coterie.runs.folder.liveness import mark_alive

TlsCert = Annotated[
    Path | None, typer.Option(metavar="FILE", help="A certificate in PEM format. Turns on HTTPS.")
]
TlsKey = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE", help="The certificate's private key, if it is in a separate file."
    ),
]
WithDashboard = Annotated[
    bool,
    typer.Option("--dashboard", help="Show the run in a browser while this command is running."),
]


@dataclass(frozen=True)
class DashboardOptions(DashboardSettings):
    """The options of `coterie dashboard`."""

    host: Annotated[
        str, typer.Option(metavar="HOST", help="The address to listen on. Defaults to 127.0.0.1.")
    ] = ""
    port: Annotated[
        int | None,
        typer.Option(
            metavar="PORT",
            min=0,
            max=MAX_PORT,
            help="The port to listen on. Defaults to 8900, or to any free port if that one is "
            "in use.",
        ),
    ] = None
    token_file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="A file with the access token that viewers need. It is created if it does not "
            "exist.",
        ),
    ] = None
    tls_cert: TlsCert = None
    tls_key: TlsKey = None


@expand_options(DashboardOptions)
def dashboard(
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[RUN]...",
            help="The names or folders of the runs to show. Defaults to all runs.",
            autocompletion=complete_run,
        ),
    ] = None,
    options: DashboardOptions = DashboardOptions(),
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Show running and finished runs in a browser.

    If there is a pool, the page includes its queue.
    The dashboard also serves Prometheus metrics at `/metrics`. Stop it with Ctrl-C or SIGTERM.

        coterie dashboard
        coterie dashboard digits digits-2
    """
    with command_output(as_json) as write_output, suppress(KeyboardInterrupt):
        from coterie.pool.dashboard import DashboardQueue

        folders = [find_run(name, runs) for name in names or ()]
        catalog = open_catalog(folders, None if folders else runs, DashboardQueue())
        with serving_dashboard(catalog, options) as url:
            signal.signal(signal.SIGTERM, signal.default_int_handler)
            empty = [] if catalog.folders() else [f"There are no runs in {runs} yet."]
            end = "Press Ctrl-C to close the dashboard. This does not stop any run."
            write_output({"url": url}, [f"Dashboard: {url}", *empty, end])
            while True:
                mark_alive()
                time.sleep(1)
