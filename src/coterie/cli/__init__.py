"""The command line. Each command loads the packages that it needs when it runs.

>>> from typer.testing import CliRunner
>>> CliRunner().invoke(app, ["--version"]).output.split()[0]
'coterie'
"""

from __future__ import annotations

import io
import os
import sys
from contextlib import suppress
from typing import Annotated

import typer

from coterie import __version__
from coterie.cli import (
    containers,
    dashboard,
    deploy,
    evaluate,
    examples,
    export,
    federate,
    init,
    inspect_run,
    join,
    plan,
    plot,
    predict,
    run,
    runs,
    serve,
    train,
    up,
)
from coterie.cli.process_exit import exit_process
from coterie.machine.huge_pages import request_huge_pages

# Python's own tracebacks: those of typer would print the user's values.
app = typer.Typer(
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    epilog=f"The manual begins with {examples.shipped_folder('docs') / 'start.md'}",
)


def main() -> None:
    """Run the command line; the entry point of the `coterie` script."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # Windows pipes lack some characters; logs are read while their process runs.
            stream.reconfigure(errors="replace", line_buffering=True)
    _let_threads_sleep_if_busy()
    request_huge_pages()
    try:
        app(prog_name="coterie")
    except SystemExit as system_exit:
        exit_process(system_exit)


def _let_threads_sleep_if_busy() -> None:
    """Have torch's threads sleep while they wait for one another, where others want the cores too.

    They spin otherwise, for as long as a thread that has no core is late: small steps then take 30
    times as long. OpenMP reads this when torch is loaded, and agents inherit it.
    """
    with suppress(AttributeError, OSError):  # not on all systems
        if os.getloadavg()[0] > (os.cpu_count() or 1):
            os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")


def _print_version(is_wanted: bool) -> None:
    if is_wanted:
        print(f"coterie {__version__}")
        raise typer.Exit


@app.callback()
def coterie(
    version: Annotated[
        bool,
        typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version."),
    ] = False,
) -> None:
    """Train PyTorch models on unequal machines that come and go."""


for module in (init, examples, train, evaluate, inspect_run, plot, predict, export, plan):
    for command in module.COMMANDS:
        app.command()(command)
app.command()(join.join)
app.command()(federate.federate)
app.command()(dashboard.dashboard)
app.command()(serve.serve)
app.command()(containers.keys)
app.command()(containers.health)
app.command(context_settings=up.CONTEXT_SETTINGS)(up.up)
app.command(context_settings=run.CONTEXT_SETTINGS)(run.run)
app.add_typer(runs.app, name="runs")
app.add_typer(deploy.app, name="deploy")
app.command(hidden=True)(join.stand_by)
app.command(hidden=True)(serve.replica)
app.command(hidden=True)(serve.stage)
