"""The `pool` command, and the hidden command that is the process of a queued job."""

from __future__ import annotations

import os
import signal
import threading
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.help_screen import Command, Group
from coterie.cli.machines.machine_options import YieldAbove
from coterie.cli.option_groups import expand_options
from coterie.cli.output import DEFAULT_RUNS_FOLDER, ENGINE_KINDS, AsJson, command_output
from coterie.cli.pool import hosts
from coterie.errors import EXIT_FAILED, JobError
from coterie.machine.compute.gpu_use import YIELD_ABOVE
from coterie.machine.console.terminal import outliving_terminal
from coterie.monitor.error_lines import print_error

if TYPE_CHECKING:
    from coterie.pool.queue import Queue


app = typer.Typer(cls=Group, invoke_without_command=True)
for command in (hosts.add, hosts.upgrade, hosts.remove):
    app.command(cls=Command)(command)


@dataclass(frozen=True)
class PoolOptions:
    """The options of `pool`."""

    listen: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="The address to which machines connect. Runs use the 64 ports after it. With "
            "`127.0.0.1:7391`, the pool has only this machine and those of `pool add`.",
        ),
    ] = "*:7391"
    yield_above: YieldAbove = YIELD_ABOVE
    engine: Annotated[
        str,
        typer.Option(
            metavar="local|ray",
            help="Run jobs on this machine and those that join, or on the nodes of a Ray cluster.",
        ),
    ] = "local"
    ray_address: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="The address of the Ray cluster. Defaults to that of this machine.",
        ),
    ] = ""
    dashboard: Annotated[
        bool, typer.Option("--dashboard", help="Show the queue and its runs in a browser.")
    ] = False
    notify: Annotated[
        str,
        typer.Option(
            metavar="COMMAND",
            help="A shell command to run whenever a job ends. It finds the job in variables such "
            "as `COTERIE_JOB_NAME` and `COTERIE_JOB_STATE`.",
        ),
    ] = ""


@app.callback()
@outliving_terminal()
@expand_options(PoolOptions)
def pool(
    context: typer.Context,
    options: PoolOptions,
    as_json: AsJson = False,
) -> None:
    """Run the queued jobs on this machine and on those that join.

    Leave this command running on a machine that stays on. If it stops, running jobs continue, and
    the others wait until it is started again.

        coterie pool
    """
    if context.invoked_subcommand is not None:
        return
    with command_output(as_json) as write_output, ExitStack() as stack:
        from coterie.machine.host import upgrade
        from coterie.machine.network.interfaces import reachable_endpoint
        from coterie.pool.notify import notifying
        from coterie.pool.port import AddressMissing
        from coterie.pool.process import run_pool
        from coterie.pool.queue import Queue

        def on_ready(endpoint: str) -> None:
            stack.enter_context(notifying(queue, options.notify))
            address = reachable_endpoint(endpoint) if options.engine == "local" else endpoint
            place = "at" if options.engine == "local" else "on the Ray cluster at"
            line = f"The pool is running {place} {address}. Add jobs with: coterie submit"
            write_output({"endpoint": address, "folder": str(queue.folder)}, [line])

        def tell(text: str) -> None:
            write_output(None, [text])

        _check_engine(options.engine, options.ray_address, options.yield_above)
        queue = Queue()
        if options.dashboard:
            tell(f"Dashboard: {stack.enter_context(_serving_dashboard(queue))}")
        is_stopped = threading.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: is_stopped.set())
        if options.engine == "ray":
            from coterie.pool.on_ray import run_ray_pool

            run_ray_pool(
                queue, options.ray_address or "auto", options.listen, tell, on_ready, is_stopped
            )
        else:
            try:
                run_pool(queue, options.listen, tell, on_ready, is_stopped, options.yield_above)
            except AddressMissing as error:  # With this exit code, a service tries again.
                write_output({"error": print_error(str(error))}, [])
                raise typer.Exit(EXIT_FAILED) from None
        if not is_stopped.is_set():
            tell("Restarting with the installed version of Coterie.")
            stack.close()
            upgrade.restart()
        if any(each.state == "running" for each in queue.active()):
            write_output(None, ["Running jobs continue. To end one, use: coterie cancel JOB"])


def _check_engine(engine: str, ray_address: str, yield_above: float) -> None:
    if engine not in ENGINE_KINDS:
        raise JobError(f"There is no engine {engine!r}. Use local or ray.")
    if ray_address and engine != "ray":
        raise JobError("--ray-address applies only to a pool on Ray. Add --engine ray.")
    if engine == "ray" and yield_above != YIELD_ABOVE:
        raise JobError("Ray does not report the memory in use on GPUs. Remove --yield-above.")


def _serving_dashboard(queue: Queue) -> AbstractContextManager[str]:
    from coterie.launch.display.screens import DashboardSettings, open_catalog, serving_dashboard
    from coterie.pool.dashboard import DashboardQueue

    catalog = open_catalog([], DEFAULT_RUNS_FOLDER, DashboardQueue(queue))
    return serving_dashboard(catalog, DashboardSettings(), is_beside=True)


def queued_job(
    folder: Annotated[Path, typer.Argument()],
    job_id: Annotated[int, typer.Argument()],
    run_id: Annotated[str, typer.Argument()],
    listen: Annotated[str, typer.Argument()],
) -> None:
    """Run a job for the pool."""
    from coterie.launch.start.forked_coordinator import fork_coordinator
    from coterie.pool import job_process
    from coterie.pool.queue import Queue

    with command_output(as_json=False):
        queue = Queue(folder)
        submission = queue.get(job_id).submission
        os.chdir(submission.folder)  # A forked process begins in the pool's.
        if not (submission.is_server or submission.is_batch or submission.is_command):
            fork_coordinator()
        job_process.run(queue, job_id, run_id, listen)
