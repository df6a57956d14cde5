"""The process from which the processes of jobs are forked, so that they need no imports."""

import importlib

from coterie.machine.fork_server import serve


def preload() -> str:
    """Import what a job's process needs. None of it prevents forking."""
    for module in ("coterie.cli", "coterie.pool.job_process", "coterie.pool.queued_run"):
        importlib.import_module(module)
    return ""


if __name__ == "__main__":
    serve(preload)
