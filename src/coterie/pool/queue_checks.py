"""Checks a new job against the queue's pool, machines and other jobs."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from coterie.errors import JobError
from coterie.pool.hosts.records import Hosts
from coterie.pool.queue import Entry, Queue, Submission
from coterie.pool.versions import await_restart, pool_problem


def check_pool_version(queue: Queue) -> None:
    """Raise JobError if the running pool has another release, and is not about to restart."""
    await_restart(queue)
    problem = pool_problem(queue)
    if problem:
        raise JobError(problem)


def check_dependencies(entries: Sequence[Entry]) -> None:
    """Raise JobError if a job that `--after` names will never finish."""
    for entry in entries:
        if entry.submission.is_server:
            raise JobError(f"{entry.name} is a server, which never finishes. Correct --after.")
        if entry.is_aborted:
            raise JobError(
                f"{entry.name} has failed or was cancelled. First run: coterie resume {entry.id}"
            )


def ordered_after(submission: Submission, earlier: Sequence[Entry]) -> Submission:
    """Return a submission that waits for these jobs, and knows the files that they write."""
    outputs = set(submission.batch_outputs)
    for entry in earlier:
        outputs.update(entry.submission.batch_outputs)
    values = {"after_jobs": [each.id for each in earlier], "batch_outputs": sorted(outputs)}
    return submission.model_copy(update=values)


def chosen_devices(queue: Queue, names: Sequence[str]) -> list[dict[str, Any]]:
    """Return what is known about the devices that `--on` names."""
    devices = queue.devices()
    chosen = []
    for name in names:
        found = [d for d in devices if name in (d["name"], d.get("site", {}).get("machine"))]
        if not (found or name in _member_names(queue)):
            raise JobError(f"The pool has no machine {name}. List its machines with: coterie queue")
        # Until a machine reports its devices, it might be able to run any job.
        chosen += found or [{"name": name, "accepts_code": True, "has_files": True}]
    return chosen


def _member_names(queue: Queue) -> set[str]:
    """Return the names of the machines that have joined with `pool add` or `join --stay`."""
    from coterie.cluster.transport.pairing.store import PairingStore  # It is slow to import.

    added = {host.name for host in Hosts(queue.folder).all()}
    return added | {each.peer.name for each in PairingStore().pairings("agent")}


def check_not_queued(queue: Queue, resumed: Path | None) -> None:
    """Raise JobError if an active job already trains the run that a new one would resume."""
    if resumed is None:
        return
    for entry in queue.active():
        if entry.submission.run_path.resolve() == resumed.resolve():
            raise JobError(f"{entry.name} is already in the queue. Wait for it, or cancel it.")
