"""Keeps jobs waiting while the pool, their environments and machines have different versions."""

from __future__ import annotations

import sys
import time
from functools import lru_cache

import coterie
from coterie.cluster.transport.control.encoding import version_refusal
from coterie.errors import JobError
from coterie.machine.processes.fork_client import is_own_python
from coterie.pool.queue import Entry, Queue

RECHECK_S = 10.0
RESTART_S = 60.0  # for which a command waits for a pool that restarts itself
POLL_S = 0.5


def differs(version: str | None) -> bool:
    """Return whether a version cannot work with this one. Before a pool has run, it is None."""
    return version is not None and bool(version_refusal(version, coterie.__version__))


def record_version(queue: Queue) -> None:
    """Record the version of a pool that starts, and the runs that another version has begun."""
    if differs(queue.fact("version")):
        queue.set_fact("outdated_runs", [e.run_id for e in queue.active() if e.state == "running"])
    queue.set_fact("python", [sys.executable, coterie.__version__])
    queue.set_fact("version", coterie.__version__)


def pool_problem(queue: Queue) -> str:
    """Say that the running pool has another version than this process, or return ""."""
    if not (differs(version := queue.fact("version")) and queue.has_pool()):
        return ""
    return (
        f"The pool runs another release of Coterie ({version}) than {sys.executable} "
        f"({coterie.__version__}). Install the same release in both environments, and restart the "
        "pool. Its jobs wait until then."
    )


def await_restart(queue: Queue) -> None:
    """Give a pool whose own environment has just been upgraded the time to restart."""
    python, version = queue.fact("python") or ("", "")
    if version == coterie.__version__:  # Looking for a pool takes a tenth of a second.
        return
    is_alive = queue.has_pool() or time.time() < (queue.fact("restarted_s") or 0) + RESTART_S
    if is_alive and is_own_python(python) and version == queue.fact("version"):
        deadline_s = time.monotonic() + RESTART_S
        while queue.fact("version") != coterie.__version__ and time.monotonic() < deadline_s:
            time.sleep(POLL_S)


def await_own_pool(queue: Queue, job_id: int) -> None:
    """Hold back a job that a pool of another version has started, since its agents would fail."""
    while differs(queue.fact("version")):
        if queue.get(job_id).is_stopping:
            return
        time.sleep(POLL_S)


def environment_problem(entry: Entry, is_replaced: bool) -> str:
    """Say why a job's process would have another version than the pool, or return ""."""
    if is_replaced:
        return "It waits until the pool has restarted with the installed version of Coterie."
    plan = entry.submission.plan
    if is_own_python(plan.python):
        return ""
    version = _version_in(plan.python, time.monotonic() // RECHECK_S)
    if version and differs(version):
        return (
            f"It waits, because {plan.python} has Coterie {version}, and the pool has "
            f"{coterie.__version__}. Install the same version in both."
        )
    return ""


@lru_cache(maxsize=32)
def _version_in(python: str, period: float) -> str:
    from coterie.cluster.workspaces.interpreter import distributions, probe

    try:
        return str(distributions(probe(python).path)["coterie"].version)
    except JobError, KeyError:  # Starting the job reports the cause.
        return ""
