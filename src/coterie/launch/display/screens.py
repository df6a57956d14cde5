"""Shows a run's events in the terminal, and serves the dashboard."""

from __future__ import annotations

import os
import re
import secrets
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.errors import JobError
from coterie.launch.display.output import WriteOutput
from coterie.machine.network.addresses import MAX_PORT
from coterie.runs.log.event_text import EventCallback

if TYPE_CHECKING:
    from coterie.monitor.dashboard.catalog import Pool, RunCatalog
    from coterie.serving.http.endpoint import Endpoint

SCREEN_HEADER = "screen header"  # the kind of an event that is shown but never logged
PACKAGES = ("starlette", "orjson", "prometheus_client", "uvicorn")
DEFAULT_PORT = 8900
VARIABLES = "COTERIE_DASHBOARD_"  # followed by HOST, PORT, TOKEN or TOKEN_FILE


@dataclass(frozen=True)
class DashboardSettings:
    """The dashboard's address and access control. Environment variables supply the defaults."""

    host: str = ""
    port: int | None = None
    token_file: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None

    def given_token(self) -> str:
        """Return the token from a file or the environment, or "" if there is none."""
        from coterie.serving.http.access import TOKEN, Access

        if file := self.token_file or _variable("TOKEN_FILE"):
            return Access.choose(self.host, Path(file)).token
        if (token := _variable("TOKEN")) and not re.fullmatch(TOKEN, token):
            raise JobError(
                f"{VARIABLES}TOKEN must consist of at least 8 letters, digits or punctuation "
                "marks. Correct it, or unset it to get a generated token."
            )
        return token

    def listen(self) -> Endpoint:
        """Listen on the requested port, or else on the default port or any free one."""
        if self.port is not None:
            return self._listen_on(self.port)
        if not (port := _variable("PORT")) or port.startswith("tcp:"):
            # Kubernetes sets tcp://... if there is a service named coterie-dashboard.
            with suppress(JobError):
                return self._listen_on(DEFAULT_PORT)
            return self._listen_on(0)
        if not (port.isdecimal() and int(port) <= MAX_PORT):
            raise JobError(
                f"{VARIABLES}PORT must be a number from 0 to {MAX_PORT}, but it is {port!r}."
            )
        return self._listen_on(int(port))

    def _listen_on(self, port: int) -> Endpoint:
        from coterie.serving.http.endpoint import Endpoint

        host = self.host or _variable("HOST") or "127.0.0.1"
        endpoint = Endpoint.open(host, port, self.tls_cert, self.tls_key)
        endpoint.sock.listen()
        return endpoint


@contextmanager
def open_dashboard(is_wanted: bool, write_output: WriteOutput) -> Iterator[Callable[[Path], None]]:
    """Start a dashboard if it is wanted, and yield a function that adds a run folder to it."""
    if not is_wanted:
        yield lambda folder: None
        return
    catalog = open_catalog([], None)
    with serving_dashboard(catalog, DashboardSettings(), is_beside=True) as url:
        write_output(None, [f"Dashboard: {url}"])
        yield catalog.add


@contextmanager
def showing_run(
    write_output: WriteOutput, has_dashboard: bool, as_json: bool, as_lines: bool = False
) -> Iterator[EventCallback]:
    """Yield a callback that shows a run's events on the screen, and in a dashboard if wanted."""
    from rich.console import Console

    from coterie.monitor.screen import LiveScreen, PlainScreen, Screen, choose_screen

    @cache  # The screen opens at the first event, so that a rejected job draws nothing.
    def screen() -> Screen:
        file = sys.stderr if as_json else sys.stdout  # With --json, stdout is for the result.
        opened = PlainScreen(file) if as_json or as_lines else choose_screen(Console())
        return stack.enter_context(closing(opened))

    def show(event: dict[str, Any]) -> None:
        if has_dashboard and event["kind"] == "run":
            show_run(Path(event["folder"]))
        if event["kind"] != SCREEN_HEADER:
            screen().show(event)
        elif isinstance(live := screen(), LiveScreen):
            live.header = event["text"]

    with ExitStack() as stack, open_dashboard(has_dashboard, write_output) as show_run:
        yield show


def _variable(name: str) -> str:
    return os.environ.get(VARIABLES + name, "").strip()


def open_catalog(folders: list[Path], runs: Path | None, pool: Pool | None = None) -> RunCatalog:
    from coterie.config.installed import require_package

    for package in PACKAGES:
        require_package(package, "the dashboard")
    from coterie.monitor.dashboard.catalog import RunCatalog

    return RunCatalog(folders, runs, pool)


@contextmanager
def serving_dashboard(
    catalog: RunCatalog, options: DashboardSettings, is_beside: bool = False
) -> Iterator[str]:
    """Serve the dashboard and yield its link, which includes the token only if it was generated."""
    from coterie.monitor.dashboard.app import Dashboard, running

    try:
        given, endpoint = options.given_token(), options.listen()
    except JobError as error:
        if not is_beside:
            raise
        # Drop the remedy. It names options that other commands lack or use for something else.
        problem = re.split(r"; |\. (?=[A-Z])", str(error))[0].rstrip(".")
        raise JobError(f"--dashboard: {problem}. Check the variables {VARIABLES}*.") from None
    token = given or secrets.token_urlsafe(16)
    link = f"{endpoint.url}/" if given else f"{endpoint.url}/#token={token}"
    with running(Dashboard(catalog, token), endpoint.sock, endpoint.certificate, endpoint.key):
        yield link
