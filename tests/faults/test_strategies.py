"""With any strategy, killed members return and no sample is lost or repeated."""

from __future__ import annotations

import random
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil
import pytest

from coterie.machine.limits.resources import ROOT, cgroup_of
from coterie.machine.limits.throttle import can_throttle
from coterie.machine.processes.parent_process import is_alive

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NAMES = ("agent-0", "agent-1", "agent-2", "agent-3")
JOB: dict[str, Any] = {
    # A kill counts only if its agent had work, so the plan must leave nobody out.
    "task": {
        "model": "shop:net",
        "train": {"call": "shop:from_disk", "with": {"ms_per_sample": 1.5}},
        "test": "shop:samples",
    },
    "agents": {"local": 4, "speeds": [1.0, 1.0, 1.0, 1.0], "use_all": True},
    "until": {"minutes": 5},
    "checkpoint_every_s": 0.5,
}


class Run:
    """A run of four agents, some of which are killed."""

    def __init__(self, desk: Any, strategy: str) -> None:
        self.desk, self.random, self.num_kills = desk, random.Random(strategy), 0
        job = desk.job(**JOB, strategy=strategy)
        self.process = desk.start("train", job, "--json", "--runs", desk.runs)
        self.await_event(0, kind="committed")
        self.coordinator_pid = desk.coordinator().pid

    @property
    def last(self) -> int:
        """The number of the newest event."""
        return int(self.desk.events()[-1]["seq"])

    def await_event(self, after: int, **fields: Any) -> int:
        """The number of the first event after another that has these fields."""
        event = self.desk.await_event(lambda e: e["seq"] > after and fields.items() <= e.items())
        return int(event["seq"])

    def await_work(self, name: str, after: int) -> int:
        """Wait for a committed round that has samples of a member."""
        event = self.desk.await_event(
            lambda e: e["seq"] > after and e["kind"] == "committed" and name in e["leases"]
        )
        return int(event["seq"])

    def kill(self, num: int) -> None:
        """Kill as many members, each at a random time after the one before has returned."""
        for name in self.random.sample(NAMES, num):
            began = self.await_work(name, self.last)
            self.await_event(began + self.random.randint(1, 12), kind="committed")
            self.desk.agent(name).send_signal(signal.SIGKILL)
            lost = self.await_event(began, kind="agent", member=name, state="lost")
            self.await_event(lost, kind="agent", member=name, state="rejoined")
            self.num_kills += 1
        self.await_work(name, lost)

    def end(self) -> dict[str, Any]:
        """Interrupt the run and check what it leaves; its summary."""
        self.await_event(0, kind="epoch", data_epoch=1)  # else there is nothing to prove
        self.process.send_signal(signal.SIGINT)
        finished = self.desk.finish(self.process)
        assert finished.code == 130, finished.err
        summary: dict[str, Any] = finished.answer
        assert (summary["samples_lost"], summary["samples_repeated"]) == (0, 0)
        assert has_one_owner_each(self.desk.events())
        assert summary["epochs"] >= 2
        assert (summary["kills_survived"], summary["rejoined"]) == (self.num_kills, self.num_kills)
        assert not self.desk.await_empty()
        assert not list(control_groups(self.coordinator_pid))
        assert not (self.desk.runs / "small" / "join.key").exists()
        return summary


def has_one_owner_each(events: Sequence[dict[str, Any]]) -> bool:
    """Whether no sample of an epoch has two owners in the committed rounds."""
    seen: set[tuple[int, int]] = set()
    for event in events:
        if event["kind"] == "committed":
            for spans in event["leases"].values():
                own = {(event["data_epoch"], i) for a, b in spans for i in range(a, b)}
                if seen & own:
                    return False
                seen |= own
    return bool(seen)


def control_groups(owner_pid: int) -> Iterator[Path]:
    tree = cgroup_of("cpu", ROOT) if can_throttle() else None
    for parent in tree.lineage() if tree else ():
        yield from parent.glob(f"coterie-{owner_pid}-*")


@pytest.mark.parametrize(
    ("strategy", "num_kills"), [("streaming-diloco(8, 4, 1)", 3), ("parameter-server(2)", 1)]
)
def test_killed_members_return_and_no_sample_is_lost_or_repeated(
    strategy: str, num_kills: int, desk: Any
) -> None:
    run = Run(desk, strategy)
    run.kill(num_kills)
    summary = run.end()
    assert 0 < summary["pause_s"] < summary["seconds"]


@pytest.mark.parametrize("strategy", ["asynchronous(2)", "decoupled-diloco(8, 4, 2)"])
def test_an_asynchronous_run_survives_the_loss_of_members_server_and_coordinator(
    strategy: str, desk: Any
) -> None:
    """The first server is stopped; the next one dies together with the coordinator."""
    run = Run(desk, strategy)
    run.kill(1)
    pids = [desk.agent(name).pid for name in NAMES]
    for with_coordinator in (False, True):
        server_pid = [e["pid"] for e in desk.events() if e["kind"] == "server" and "pid" in e][-1]
        before = run.last
        if with_coordinator:
            desk.coordinator().kill()
        psutil.Process(server_pid).send_signal(
            signal.SIGKILL if with_coordinator else signal.SIGSTOP
        )
        joined = run.await_event(before, kind="server", state="joined")
        run.await_event(joined + 20, kind="committed")
        assert not is_alive(server_pid)  # it can never wake up
    assert [desk.agent(name).pid for name in NAMES] == pids
    run.end()


def test_timed_rounds_survive_the_loss_of_an_agent_and_of_the_coordinator(desk: Any) -> None:
    run = Run(desk, "chain(Timed(4), Reduce(), Outer(1.0))")
    run.kill(1)
    before = run.last
    psutil.Process(run.coordinator_pid).kill()
    returned = run.await_event(before, kind="agent", state="returned")
    run.await_event(returned + 20, kind="epoch")
    run.end()
    assert desk.finish(desk.start("audit", desk.runs / "small")).code == 0
