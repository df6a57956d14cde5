"""Agents, coordinators and launchers are killed; runs continue, or can be resumed."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import psutil
import pytest

from coterie.machine.processes.child_process import MAX_RESTARTS
from coterie.runs.checkpoints.checkpoint import newest_checkpoint

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SUSPECTED = ("guest", "suspected")
MOUNTED = """

def mounted():
    from pathlib import Path

    if not Path(__file__).with_name("disk").exists():
        raise OSError("the disk is gone")
    return from_disk()
"""


def test_when_the_command_is_killed_its_processes_save_the_state_and_end(
    desk: Any,
) -> None:
    job = desk.job(until={"minutes": 5})
    process = desk.start("train", job, "--runs", desk.runs)
    desk.await_event(lambda event: event["kind"] == "committed")
    assert len(desk.processes()) >= 4  # the command, the coordinator, two agents
    process.kill()
    process.wait()
    assert not desk.await_empty()
    kinds = [event["kind"] for event in desk.events()]
    assert kinds[-1] == "stopped"
    assert "checkpoint" in kinds


@pytest.mark.parametrize("num_processes", [2, 4], ids=["coordinator", "agents"])
def test_when_the_command_is_killed_at_its_start_its_processes_end(
    num_processes: int, desk: Any
) -> None:
    """They still load, and have not looked for the command yet."""
    process = desk.start("train", desk.job(until={"minutes": 5}), "--runs", desk.runs)
    while len(desk.processes()) < num_processes:
        assert process.poll() is None
    process.kill()
    process.wait()
    assert not desk.await_empty()


def test_a_coordinator_that_keeps_dying_ends_the_run_and_keeps_its_checkpoints(
    desk: Any,
) -> None:
    job = desk.job(until={"minutes": 5}, checkpoint_every_s=0.2)
    process = desk.start("train", job, "--json", "--runs", desk.runs)
    saved = desk.await_event(lambda event: event["kind"] == "checkpoint")
    coordinator, after = desk.coordinator(), saved["seq"]
    for _ in range(MAX_RESTARTS):
        coordinator.kill()
        found = desk.await_event(
            lambda event, at=after: event["kind"] == "coordinator" and event["seq"] > at
        )
        coordinator, after = psutil.Process(found["pid"]), found["seq"]
    coordinator.kill()
    finished = desk.finish(process)
    assert finished.code not in (0, 130)
    assert f"--resume-from {desk.runs / 'small'}" in finished.err
    assert "Traceback" not in finished.err
    assert not desk.await_empty()
    assert Path(saved["path"]).parent.is_dir()
    resumed = desk.train(job, "--resume", "--set", f"until={{steps: {saved['step'] + 60}}}")
    assert resumed.code == 0, resumed.err
    assert resumed.answer["samples_lost"] == resumed.answer["samples_repeated"] == 0


def test_a_run_continues_by_itself_when_all_members_die(desk: Any) -> None:
    """First from its start, then from a checkpoint, with a remote agent that was cut off."""
    job = desk.job(
        agents={"local": 2, "remote": 1},
        until={"minutes": 5},
        strategy="local-sgd(4)",
        deterministic=True,  # nobody is left out
        checkpoint_every_s=6.0,
    )
    process = desk.start("train", job, "--json", "--runs", desk.runs)
    found = desk.await_event(lambda event: event["kind"] == "run")
    guest = desk.start(
        "join", found["endpoint"], "--key", desk.runs / "small" / "join.key", "--name", "guest"
    )
    for origin in ("its start", "step-"):
        if origin == "step-":
            desk.await_event(lambda e: e["kind"] == "checkpoint")
        desk.await_event(
            lambda e, after=found["seq"]: e["kind"] == "committed" and e["seq"] > after
        )
        before = desk.events()[-1]["seq"]
        guest.send_signal(signal.SIGSTOP)
        desk.await_event(
            lambda e, at=before: e["seq"] > at and (e.get("member"), e.get("state")) == SUSPECTED
        )
        for name in ("agent-0", "agent-1"):
            desk.agent(name).send_signal(signal.SIGKILL)
        warning = desk.await_event(
            lambda e, at=before: e["seq"] > at and "continues from" in e.get("text", "")
        )
        assert f"continues from {origin}" in warning["text"]
        guest.send_signal(signal.SIGCONT)
        found = desk.await_event(lambda e, at=before: e["kind"] == "run" and e["seq"] > at)
        desk.await_event(
            lambda e, at=found["seq"]: (
                e["kind"] == "committed" and e["seq"] > at and "guest" in e["leases"]
            )
        )
    assert guest.poll() is None
    process.send_signal(signal.SIGINT)
    finished = desk.finish(process)
    assert finished.code in (0, 130), finished.err
    assert finished.answer["samples_lost"] == finished.answer["samples_repeated"] == 0
    assert desk.finish(guest).code == 0
    assert not desk.await_empty()


def test_a_refused_restart_keeps_the_checkpoints(desk: Any) -> None:
    """The disk with the data is gone when all members are dead."""
    with (desk.folder / "shop.py").open("a") as shop:
        shop.write(MOUNTED)
    task = {"model": "shop:net", "train": "shop:mounted", "test": "shop:samples"}
    (desk.folder / "disk").mkdir()
    job = desk.job(
        task=task,
        until={"minutes": 5},
        checkpoint_every_s=0.2,
        agents={"local": 2, "join_timeout_s": 10},
    )
    process = desk.start("train", job, "--json", "--runs", desk.runs)
    saved = desk.await_event(lambda event: event["kind"] == "checkpoint")
    (desk.folder / "disk").rmdir()
    for name in ("agent-0", "agent-1"):
        desk.agent(name).kill()
    finished = desk.finish(process)
    assert finished.code == 1, finished.err
    assert "the disk is gone" in finished.err
    assert not desk.await_empty()
    assert newest_checkpoint(desk.runs / "small")
    (desk.folder / "disk").mkdir()
    resumed = desk.train(job, "--resume", "--set", f"until={{steps: {saved['step'] + 60}}}")
    assert resumed.code == 0, resumed.err
