"""The commands that show and change queued jobs: `queue`, `wait`, `cancel` and `priority`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.output import AsJson, WriteOutput, command_output
from coterie.errors import EXIT_FAILED, JobError

if TYPE_CHECKING:
    from coterie.pool.queue import Entry, Queue

NUM_ENDED_SHOWN = 10
JOB_HELP = "The name or ID of a job, or the name of a sweep."
Jobs = Annotated[list[str], typer.Argument(metavar="JOB...", help=JOB_HELP)]


def queue(
    shows_all: Annotated[
        bool, typer.Option("--all", help="Show all jobs that have ended, not only the last ten.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Show what runs where, and why the other jobs wait."""
    with command_output(as_json) as write_output:
        from coterie.pool.overview import overview, overview_lines
        from coterie.pool.queue import Queue

        state = overview(Queue(), None if shows_all or as_json else NUM_ENDED_SHOWN)
        write_output(state, overview_lines(state))


def wait(
    names: Annotated[list[str] | None, typer.Argument(metavar="JOB...", help=JOB_HELP)] = None,
    as_json: AsJson = False,
) -> None:
    """Wait until queued jobs have ended.

    Without a name, this waits for all jobs except servers. It exits with 1 if one has not
    finished.

        coterie wait support && coterie submit serve support
    """
    with command_output(as_json) as write_output:
        from coterie.pool.overview import NO_POOL
        from coterie.pool.queue import STOPPED_EARLY, Queue
        from coterie.pool.waiting import wait_for

        jobs = Queue()
        earlier = {each.id for each in jobs.entries() if each.ended_s}

        def select() -> list[Entry]:
            if names:
                return _find(jobs, names)
            return [e for e in jobs.entries() if not (e.id in earlier or e.submission.is_server)]

        if any(each.state == "queued" for each in select()) and not jobs.has_pool():
            write_output(None, [NO_POOL])
        entries = wait_for(jobs, select)
        _show(entries, write_output)
        is_ok = all(each.state in ("done", STOPPED_EARLY) for each in entries)
        raise typer.Exit(0 if is_ok else EXIT_FAILED)


def cancel(names: Jobs, as_json: AsJson = False) -> None:
    """Remove jobs from the queue.

    A running job saves a checkpoint first. Submit its command with `--resume` to continue it.
    """
    with command_output(as_json) as write_output:
        from coterie.pool import job_process
        from coterie.pool.queue import Queue
        from coterie.pool.waiting import wait_for

        jobs = Queue()
        for entry in reversed(_find(jobs, names)):  # Otherwise a later trial could start.
            job_process.cancel(jobs, entry)
        _show(wait_for(jobs, lambda: _find(jobs, names)), write_output)


def priority(
    level: Annotated[str, typer.Argument(metavar="low|normal|high", help="The new priority.")],
    names: Jobs,
    as_json: AsJson = False,
) -> None:
    """Change the priority of queued jobs.

    coterie priority high support
    """
    with command_output(as_json) as write_output:
        from coterie.pool.queue import Queue, priority_of

        jobs = Queue()
        number = priority_of(level)
        if not sum(
            jobs.update(e.id, {"ended_s": None}, priority=number) for e in _find(jobs, names)
        ):
            raise JobError(f"{names[0]} has already ended. Submit it again.")
        _show(_find(jobs, names), write_output)


def _find(jobs: Queue, names: Sequence[str]) -> list[Entry]:
    return [*{each.id: each for name in names for each in jobs.find(name)}.values()]


def _show(entries: Sequence[Entry], write_output: WriteOutput) -> None:
    from coterie.pool.overview import job_lines, job_row

    rows = [job_row(each) for each in entries]
    write_output({"jobs": rows}, [*job_lines(rows)] or ["No job is waiting or running."])
