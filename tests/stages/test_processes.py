"""Processes that answer are started again, unless they never could."""

from __future__ import annotations

import asyncio
import sys

import pytest

from coterie.errors import JobError
from coterie.stages import processes as replica_processes
from coterie.stages.processes import ReplicaCommand, ReplicaProcesses


def run(monkeypatch, has_served, num_ends):
    """What is reported of a process that ends with code 3, until it has ended so often."""
    monkeypatch.setattr(replica_processes, "MAX_PAUSE_S", 0.0)
    reports = []

    async def keep():
        commands = {
            "a": ReplicaCommand([sys.executable, "-S", "-c", "raise SystemExit(3)"], b"", {})
        }
        processes = ReplicaProcesses(commands, lambda *r: reports.append(r), lambda: has_served)
        async with processes.running() as keeping:
            while len(reports) < num_ends and not keeping.done():
                await asyncio.sleep(0.01)
            if keeping.done():
                keeping.result()

    asyncio.run(keep())
    return reports


def test_what_never_answered_is_given_up(monkeypatch):
    with pytest.raises(JobError, match="a ended with code 3 before it could open"):
        run(monkeypatch, has_served=False, num_ends=99)


def test_what_has_answered_is_started_again_and_again(monkeypatch):
    reports = run(monkeypatch, has_served=True, num_ends=6)
    assert reports[0] == ("a", "ended with code 3; restarting it now")
