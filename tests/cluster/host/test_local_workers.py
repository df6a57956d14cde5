"""One rule restarts the local workers of every kind of run and server."""

import asyncio
import sys
from dataclasses import dataclass, field
from itertools import count

import pytest

from coterie.cluster.host.local_workers import LocalWorkers
from coterie.cluster.workers.open_workers import WorkerSettings, open_workers
from coterie.errors import JobError
from coterie.machine.processes.child_process import EXIT_RELAUNCH


@dataclass
class Ended:
    exit_code: int
    pid: int = 0

    def poll(self):
        return self.exit_code


@dataclass(kw_only=True)
class Failing(LocalWorkers):
    """Its processes end at once, with these codes. An exception is raised by the start."""

    outcomes: list = field(default_factory=list)

    def _start_process(self, name):
        outcome = self.outcomes.pop(0) if self.outcomes else 3
        if isinstance(outcome, OSError):
            raise outcome
        return Ended(outcome)


def exits(workers, num):
    """Poll once in each second of virtual time, until the worker has ended so often."""
    workers.start(None)
    found = []
    clock = count(workers.processes["a"].starts.started_s)
    while len(found) < num:
        found += workers.reap(next(clock), restart_after_s=1.0)
    return found


def test_a_worker_that_keeps_failing_is_restarted_less_and_less_often():
    found = exits(Failing(names=["a"]), 8)
    assert [each.pause_s for each in found] == [1, 1, 1, 5, 10, 20, 30, 30]
    assert found[0].reason == "ended with code 3"


def test_a_relaunch_is_no_exit():
    (ended,) = exits(Failing(names=["a"], outcomes=[EXIT_RELAUNCH, 7]), 1)
    assert (ended.exit_code, ended.num_starts) == (7, 1)


def test_a_restart_that_the_machine_refuses_is_tried_again():
    found = exits(Failing(names=["a"], outcomes=[1, OSError("No space left"), 2]), 3)
    assert [each.has_started for each in found] == [True, False, True]
    assert (found[1].reason, found[1].pause_s) == ("could not be restarted: No space left", 5)
    assert found[2].exit_code == 2


def test_a_pool_whose_worker_never_connects_is_given_up():
    settings = WorkerSettings(["a"], command=[sys.executable, "-S", "-c", "raise SystemExit(3)"])
    reports = []

    async def run():
        async with open_workers(settings, lambda *report: reports.append(report)):
            pytest.fail("The pool has opened.")

    with pytest.raises(JobError, match="a ended with code 3 before it could open"):
        asyncio.run(run())
    assert reports == 3 * [("a", "lost", "ended with code 3; restarting it now")]
