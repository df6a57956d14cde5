"""The `coterie` command line. Each command imports what it needs when it runs.

>>> from typer.testing import CliRunner
>>> CliRunner().invoke(app, ["--version"]).output.split()[0]
'coterie'
"""

from __future__ import annotations

import os
from typing import Annotated

import typer

from coterie import __version__
from coterie.cli.deployment import containers, deploy, mirror
from coterie.cli.help_screen import Command, Group
from coterie.cli.help_sections import COMMANDS_BY_SECTION as COMMANDS_BY_SECTION
from coterie.cli.inspection import dashboard, inspect_run, privacy, runs
from coterie.cli.machines import cache, doctor, join, pairings, pause
from coterie.cli.models import chat, evaluate, predict, serve
from coterie.cli.planning import plan
from coterie.cli.pool import jobs, pool, submit, trials
from coterie.cli.training import finetune, init, train
from coterie.machine.console.standard_streams import set_up_text_streams
from coterie.machine.dependencies.torch_import import allow_cpu_fallback, request_huge_pages
from coterie.machine.processes.activity_meter import is_overloaded
from coterie.machine.processes.process_exit import exit_process
from coterie.machine.processes.signals import receive_signals
from coterie.machine.processes.start_method import fork_by_default

app = typer.Typer(
    cls=Group,
    no_args_is_help=True,
    rich_markup_mode="markdown",
    pretty_exceptions_enable=False,  # Typer's tracebacks would print the user's values.
    epilog="Run `coterie COMMAND --help` to see a command's options, and\n"
    "`coterie --help-all` to see what every command does.\n"
    f"The manual is in `{init.shipped_folder('docs')}`.",
)


def main() -> None:
    """Run the command line. This is the entry point of the `coterie` script."""
    set_up_text_streams()
    receive_signals()
    _let_threads_sleep_if_busy()
    request_huge_pages()
    allow_cpu_fallback()
    fork_by_default()
    try:
        app(prog_name="coterie")
    except SystemExit as system_exit:
        exit_process(system_exit)


def _let_threads_sleep_if_busy() -> None:
    """Make torch's idle threads sleep instead of spinning if the machine is overloaded.

    Spinning threads take the core from the thread that they wait for, which can make small steps 30
    times slower. OpenMP reads the setting when torch is imported, and agents inherit it.
    """
    if is_overloaded():
        os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")


def _print_version(is_wanted: bool) -> None:
    if is_wanted:
        print(f"coterie {__version__}")
        raise typer.Exit


@app.callback()
def coterie(
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, help="Show the version and exit."
        ),
    ] = False,
) -> None:
    """Train and serve PyTorch models on unequal, unreliable machines.

    Try `coterie demo`, or start your own job with `coterie init`.
    """


for command in (
    *(init.init, init.schema, init.examples, train.demo, train.train, train.federate, join.join),
    *(predict.predict, predict.export, serve.serve, evaluate.evaluate, dashboard.dashboard),
    *(inspect_run.top, inspect_run.logs, inspect_run.explain, inspect_run.audit),
    *(inspect_run.graph, doctor.doctor, inspect_run.plot, inspect_run.track),
    *(plan.plan, plan.simulate, plan.place, containers.keys, containers.health),
    *(finetune.finetune, chat.chat, pairings.pairings, pause.pause, privacy.privacy),
    *(jobs.wait, jobs.cancel, jobs.priority, trials.trials, jobs.stop, jobs.resume),
):
    app.command(cls=Command)(command)
app.command(cls=train.RunCommand, context_settings=train.RUN_SETTINGS)(train.run)
app.command(cls=submit.SubmitCommand, context_settings=train.RUN_SETTINGS)(submit.submit)
app.command(cls=train.UpCommand, context_settings=train.UP_SETTINGS)(train.up)
app.add_typer(pool.app, name="pool")
app.add_typer(runs.app, name="runs")
app.add_typer(jobs.app, name="queue")
app.add_typer(cache.app, name="cache")
app.add_typer(deploy.app, name="deploy")
for internal_command in (join.stand_by, pool.queued_job, mirror.mirror):
    app.command(cls=Command, hidden=True)(internal_command)
