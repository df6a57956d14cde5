"""The process from which the processes of jobs are forked, so that they need no imports."""

import importlib

from coterie.machine.processes.fork_server import serve


def preload() -> str:
    """Import what a job's process and its coordinator need. None of it prevents forking."""
    for module in ("cli", "pool.job_process", "pool.queued_run", "pool.hosting"):
        importlib.import_module(f"coterie.{module}")
    importlib.import_module("coterie.launch.processes.coordinator_process")
    importlib.import_module("coterie.scripts.ranks.coordinator.coordinator")
    importlib.import_module("torch")
    return ""


if __name__ == "__main__":
    serve(preload)
