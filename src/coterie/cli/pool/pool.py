"""The `pool` command, and the hidden command that is the process of a queued job."""

from __future__ import annotations

import signal
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from coterie.cli.machines.machine_options import YieldAbove
from coterie.cli.output import AsJson, command_output
from coterie.machine.gpu_use import YIELD_ABOVE
from coterie.machine.terminal import outliving_terminal


@outliving_terminal()
def pool(
    listen: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="The address to which machines connect. Runs use the 64 ports after it. With "
            "`127.0.0.1:7391`, the pool has only this machine.",
        ),
    ] = "*:7391",
    yield_above: YieldAbove = YIELD_ABOVE,
    as_json: AsJson = False,
) -> None:
    """Run the queued jobs on this machine and on those that join.

    Leave this command running on a machine that stays on. If it stops, running jobs continue, and
    the others wait until it is started again.

        coterie pool
    """
    with command_output(as_json) as write_output:
        from coterie.machine.interfaces import reachable_endpoint
        from coterie.pool.process import run_pool
        from coterie.pool.queue import Queue

        def on_ready(endpoint: str) -> None:
            address = reachable_endpoint(endpoint)
            line = f"The pool is running at {address}. Add jobs with: coterie submit"
            write_output({"endpoint": address, "folder": str(queue.folder)}, [line])

        queue = Queue()
        is_stopped = threading.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: is_stopped.set())
        run_pool(
            queue,
            listen,
            lambda text: write_output(None, [text]),
            on_ready,
            is_stopped,
            yield_above,
        )
        if any(each.state == "running" for each in queue.active()):
            write_output(None, ["Running jobs continue. To end one, use: coterie cancel JOB"])


def queued_job(
    context: typer.Context,
    folder: Annotated[Path, typer.Argument()],
    job_id: Annotated[int, typer.Argument()],
    run_id: Annotated[str, typer.Argument()],
    listen: Annotated[str, typer.Argument()],
) -> None:
    """Run a job for the pool."""
    from coterie.pool import job_process
    from coterie.pool.queue import Queue

    def serve(words: Sequence[str]) -> int:
        root: Any = context.find_root().command
        return int(root.main([*words], "coterie", standalone_mode=False) or 0)

    with command_output(as_json=False):
        job_process.run(Queue(folder), job_id, run_id, listen, serve)
