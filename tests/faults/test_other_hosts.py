"""Machines behind firewalls join with the command that `coterie up` prints."""

from __future__ import annotations

import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest

from benchmarks.testbed import hosts as beds
from benchmarks.testbed.hosts import Bed, Host
from benchmarks.testbed.links import why_unshaped
from coterie.runs.log.audit import audit
from tests.support.desk import COTERIE

WHY = why_unshaped()
pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(bool(WHY), reason=f"no links can be laid here: {WHY}"),
    pytest.mark.slow,
]
SOURCES = Path(__file__).parents[2] / "src"
EARLY, LATE = "ann", "bob"
PORT = 7700
# A step takes a good deal longer than a meeting: whoever decides has them learn together.
SLOW_DISK = {
    "model": "shop:net",
    "train": {"call": "shop:from_disk", "with": {"ms_per_sample": 3}},
    "test": "shop:samples",
    "metrics": {"accuracy": "shop:accuracy"},
}


class Gathering:
    """A run that hosts join through firewalls that allow only connections to its port."""

    def __init__(self, desk: Any, bed: Bed, strategy: str, *words: str, **changes: Any) -> None:
        self.desk, self.bed = desk, bed
        known = {"agents": {"local": 1}, "until": {"minutes": 20}, "strategy": strategy}
        job = desk.job(**{**known, **changes})
        for host in bed.hosts:
            bed.confine(host, PORT)
        listen = ("--listen", f"{bed.address}:{PORT}", "--ship", *words)
        self.up = desk.start("up", job, *listen, "--json", "--runs", desk.runs)
        self.line = shlex.split(next(line for line in self.up.stderr if "coterie join" in line))

    def join(self, host: str) -> None:
        """Run the printed command on a host."""
        command = [sys.executable, COTERIE, *self.line[1:], "--name", host]
        log = (self.desk.folder / f"{host}.txt").open("w")
        env = {"PYTHONPATH": str(SOURCES)}
        self.bed.run(host, command, env, stdout=log, stderr=subprocess.STDOUT)

    def await_after(self, after: int, **wanted: Any) -> int:
        """The number of the first event after another that has these fields."""
        event = self.desk.await_event(lambda e: e["seq"] > after and wanted.items() <= e.items())
        return int(event["seq"])

    def await_work(self, host: str, after: int) -> None:
        """Wait until work that a host got after an event is committed."""
        self.desk.await_event(
            lambda e: e["seq"] > after and e["kind"] == "committed" and host in e["leases"]
        )

    def end(self) -> None:
        """Interrupt the run, and check that no sample was lost or repeated."""
        self.up.terminate()
        assert self.desk.finish(self.up).code == 130
        assert audit(self.desk.events()).is_exact


def test_hosts_behind_firewalls_join_before_and_while_a_run_goes_on(desk: Any) -> None:
    with beds.testbed([Host(EARLY), Host(LATE)]) as bed:
        run = Gathering(desk, bed, "parameter-server()", deterministic=True)  # all at work
        run.join(EARLY)
        first = run.await_after(-1, kind="committed")
        run.join(LATE)
        healed = run.await_after(first, kind="agent", member=LATE, state="healed")
        run.await_work(LATE, healed)
        run.end()


def test_members_keep_working_when_server_and_coordinator_are_replaced(
    desk: Any,
) -> None:
    with beds.testbed([Host(EARLY), Host(LATE)]) as bed:
        run = Gathering(desk, bed, "asynchronous(2)", "--wait", "2", task=SLOW_DISK)
        for host in (EARLY, LATE):
            run.join(host)
            run.await_after(-1, kind="agent", member=host, state="joined")
        for host in (EARLY, LATE):
            run.await_work(host, -1)
        server = next(e["pid"] for e in desk.events() if e["kind"] == "server")
        victims = {"server": psutil.Process(server), "coordinator": desk.coordinator()}
        for kind, victim in victims.items():
            before = desk.events()[-1]["seq"]
            victim.kill()
            state = "joined" if kind == "server" else "returned"
            back = run.await_after(before, kind=kind, state=state)
            for host in (EARLY, LATE):
                run.await_work(host, back)
        event = [
            e["member"] for e in desk.events() if e["kind"] == "agent" and e["state"] == "lost"
        ]
        assert not event
        run.end()


def test_a_server_is_started_if_hosts_cannot_connect_to_one_another(desk: Any) -> None:
    with beds.testbed([Host(EARLY), Host(LATE)]) as bed:
        run = Gathering(desk, bed, "auto", "--wait", "2", task=SLOW_DISK)
        for host in (EARLY, LATE):
            run.join(host)
        for host in (EARLY, LATE):
            run.await_work(host, -1)
        run.end()
    events = desk.events()
    assert {e["member"] for e in events if e["kind"] == "reach"} & {EARLY, LATE}
    first = next(e for e in events if e["kind"] == "decision")
    assert "Reduce(transport='server'" in first["chosen"]["strategy"]
    assert any("use a parameter server" in reason for reason in first["reasons"])
    term = next(e for e in events if e["kind"] == "term")
    server = next(e for e in events if e["kind"] == "server")
    assert server["seq"] < term["seq"]
    assert term["by_star"]
