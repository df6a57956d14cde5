"""Starts the federation of a job file."""

from __future__ import annotations

from pathlib import Path

from coterie.config.job import Job
from coterie.federation.networked import NetworkLink
from coterie.federation.owner import OwnerAgent
from coterie.federation.simulated import SimulatedLink, simulated_data
from coterie.launch.federation_server import GuestLink, run_federation
from coterie.launch.result import RunResult
from coterie.runs.event_text import EventCallback
from coterie.serving.raw_tables import federated_task


def launch_federation(
    job: Job, is_simulated: bool, runs: Path, resume: Path | None, show: EventCallback
) -> RunResult:
    """Run a job with real guests, or with simulated ones; bad input raises a CoterieError."""
    owner = OwnerAgent(job, federated_task(job))
    link: GuestLink = (
        SimulatedLink(owner, simulated_data(owner, None))
        if is_simulated
        else NetworkLink(owner.terms(), owner.settings.names, job.listen, job.given_keys)
    )
    return run_federation(owner, link, runs, resume, show)
