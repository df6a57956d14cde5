"""The commands that show and change queued jobs, and that stop and resume any run."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.help_screen import Command, Group
from coterie.cli.inspection.dashboard import WithDashboard
from coterie.cli.output import DEFAULT_RUNS_FOLDER, AsJson, RunsFolder, WriteOutput, command_output
from coterie.errors import EXIT_FAILED, JobError

if TYPE_CHECKING:
    from coterie.pool.queue import Entry, Queue

NUM_ENDED_SHOWN = 10
JOB_HELP = "The name or ID of a job, or the name of a sweep."
Jobs = Annotated[list[str], typer.Argument(metavar="JOB...", help=JOB_HELP)]
AnyJobs = Annotated[list[str] | None, typer.Argument(metavar="JOB...", help=JOB_HELP)]
Names = Annotated[
    list[str],
    typer.Argument(metavar="NAME...", help="A run, a server, a sweep, or a job's name or ID."),
]
app = typer.Typer(cls=Group, invoke_without_command=True)


@app.callback()
def queue(
    context: typer.Context,
    shows_all: Annotated[
        bool, typer.Option("--all", help="Show each trial, and all jobs that have ended.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Show what runs where, and why the other jobs wait."""
    if context.invoked_subcommand is not None:
        return
    with command_output(as_json) as write_output:
        from coterie.pool.overview import overview, overview_lines
        from coterie.pool.queue import Queue

        state = overview(Queue(), None if shows_all or as_json else NUM_ENDED_SHOWN)
        write_output(state, overview_lines(state, shows_all))


@app.command(cls=Command)
def clean(names: AnyJobs = None, as_json: AsJson = False) -> None:
    """Remove jobs that have ended, with their workspaces and variables.

    Their runs and the files that they wrote stay. Without a name, this removes all such jobs,
    except for failures that `coterie wait` has not reported.
    """
    with command_output(as_json) as write_output:
        from coterie.pool import cleaning
        from coterie.pool.queue import Queue

        jobs = Queue()
        entries = find_jobs(jobs, names) if names else [e for e in jobs.entries() if e.ended_s]
        unreported = "No `coterie wait` has reported its failure. Name it to remove it."
        kept = {each.id: unreported for each in entries if _is_unreported(each) and not names}
        kept |= cleaning.clean(jobs, [each for each in entries if each.id not in kept])
        removed = [each.id for each in entries if each.id not in kept]
        lines = [f"Removed {len(removed)} of {len(entries)} jobs from the queue."]
        lines += [f"{each.name} stays. {kept[each.id]}" for each in entries if each.id in kept]
        write_output({"removed": removed, "kept": kept}, lines)
        raise typer.Exit(EXIT_FAILED if names and kept else 0)


@app.command(cls=Command)
def accept(names: Jobs, as_json: AsJson = False) -> None:
    """Accept the result of jobs that have failed because they may differ from a direct run.

    Their files are delivered to the project, and the jobs after them return to the queue.
    """
    with command_output(as_json) as write_output:
        from coterie.pool import control
        from coterie.pool.queue import Queue

        jobs = Queue()
        _show(control.accept(jobs, find_jobs(jobs, names)), write_output)


def wait(names: AnyJobs = None, as_json: AsJson = False) -> None:
    """Wait until queued jobs have ended.

    Without a name, this waits for all jobs except servers, and also reports the failures that no
    earlier `wait` has. It exits with 1 if a job has failed, or was cancelled or stopped.

        coterie wait support
    """
    with command_output(as_json) as write_output:
        from coterie.pool.overview import NO_POOL, describe_awaited
        from coterie.pool.queue import STOPPED_EARLY, Queue
        from coterie.pool.waiting import mark_reported, wait_for
        from coterie.runs.log.event_text import printable

        jobs = Queue()
        named = [each.id for each in find_jobs(jobs, names or ())]
        earlier = {(e.id, e.ended_s) for e in jobs.entries() if e.ended_s and not _is_unreported(e)}

        def select() -> list[Entry]:
            if names:
                return jobs.existing(named)
            found = [each for each in jobs.entries() if (each.id, each.ended_s) not in earlier]
            return [e for e in found if e.state == "failed" or not e.submission.is_server]

        explained: set[int] = set()

        def explain(entries: Sequence[Entry]) -> None:
            devices = jobs.devices()
            for each in (each for each in entries if each.id not in explained):
                if text := describe_awaited([d for d in devices if d["job"] == each.id]):
                    explained.add(each.id)
                    write_output(None, [printable(f"{each.name}: {text}")])

        if any(each.state == "queued" for each in select()) and not jobs.has_pool():
            write_output(None, [NO_POOL])
        entries = wait_for(jobs, select, on_wait=explain)
        _show(entries, write_output)
        mark_reported(jobs, entries)
        is_ok = all(each.state in ("done", STOPPED_EARLY) for each in entries)
        raise typer.Exit(0 if is_ok else EXIT_FAILED)


def stop(names: Names, runs: RunsFolder = DEFAULT_RUNS_FOLDER, as_json: AsJson = False) -> None:
    """Stop runs, servers or queued jobs, and wait until they have saved.

    A queued job keeps its place until `coterie resume`, and the jobs after it wait.

        coterie stop support
    """
    with command_output(as_json) as write_output:
        from coterie.pool import control
        from coterie.pool.direct_runs import running_servers, stop_run
        from coterie.pool.overview import job_lines, job_row
        from coterie.pool.queue import Queue
        from coterie.pool.waiting import wait_for

        jobs = Queue()
        entries, folders = _resolve(jobs, names, runs)
        if ids := [each.id for each in entries]:
            control.stop(jobs, entries)
            wait_for(jobs, lambda: [each for each in jobs.existing(ids) if each.is_held])
        rows = [job_row(each) for each in jobs.existing(ids)]
        lines = [*job_lines(rows), *map(stop_run, folders)]
        for server in running_servers(names, runs):
            lines.append(f"The server {server} continues. Use: coterie stop {server}")
        write_output({"jobs": rows, "runs": [*map(str, folders)]}, lines)


def resume(
    names: Names,
    dashboard: WithDashboard = False,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Continue runs, servers or queued jobs that were stopped, were cancelled or have failed.

    A queued job returns to the queue, with the jobs that have failed because of it, and keeps the
    code of its submission. Any other run or server continues in this terminal.

        coterie resume support
    """
    with command_output(as_json) as write_output:
        from coterie.pool import control
        from coterie.pool.direct_runs import resume_run
        from coterie.pool.overview import NO_POOL, failure_advice
        from coterie.pool.queue import Queue

        jobs = Queue()
        entries, folders = _resolve(jobs, names, runs)
        if folders and len(names) > 1:
            raise JobError(f"{folders[0].name} continues in this terminal. Resume it on its own.")
        if folders:
            raise typer.Exit(resume_run(folders[0], runs, dashboard, as_json, write_output))
        if dashboard:
            raise JobError(
                "A queued job does not continue in this terminal. Remove --dashboard, and watch "
                "the job with: coterie dashboard"
            )
        _show(control.resume(jobs, entries), write_output)
        if advice := next(filter(None, map(failure_advice, entries)), ""):
            write_output(None, [advice])
        if not jobs.has_pool():
            write_output(None, [NO_POOL])


def cancel(names: Jobs, as_json: AsJson = False) -> None:
    """End queued jobs.

    A running job saves a checkpoint first, and the jobs after it fail. To undo this, resume it.
    """
    with command_output(as_json) as write_output:
        from coterie.pool import control
        from coterie.pool.queue import Queue
        from coterie.pool.waiting import wait_for

        jobs = Queue()
        entries = find_jobs(jobs, names)
        control.cancel(jobs, entries)
        _show(wait_for(jobs, lambda: jobs.existing(each.id for each in entries)), write_output)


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
            jobs.update(e.id, {"ended_s": None}, priority=number) for e in find_jobs(jobs, names)
        ):
            raise JobError(f"{names[0]} has already ended. Resume it, or submit it again.")
        _show(find_jobs(jobs, names), write_output)


def find_jobs(jobs: Queue, names: Sequence[str]) -> list[Entry]:
    """Return the queued jobs that these names refer to."""
    jobs.count()  # This creates the queue, so that an unknown name is reported as a job's.
    entries, folders = _resolve(jobs, names, DEFAULT_RUNS_FOLDER)
    if folders:
        raise JobError(f"{folders[0]} is not in the queue. List the jobs with: coterie queue --all")
    return entries


def _resolve(jobs: Queue, names: Sequence[str], runs: Path) -> tuple[list[Entry], list[Path]]:
    from coterie.pool.control import resolve

    found = [resolve(jobs, name, runs) for name in names]
    entries = {entry.id: entry for each in found if isinstance(each, list) for entry in each}
    return [*entries.values()], [each for each in found if isinstance(each, Path)]


def _is_unreported(entry: Entry) -> bool:
    return entry.state == "failed" and not entry.is_reported


def _show(entries: Sequence[Entry], write_output: WriteOutput) -> None:
    from coterie.pool.overview import job_lines, job_row

    rows = [job_row(each) for each in entries]
    write_output({"jobs": rows}, [*job_lines(rows)] or ["No job is waiting or running."])
