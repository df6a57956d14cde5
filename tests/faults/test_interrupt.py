"""Ctrl-C saves the state, and a second one ends at once: on one device and on several agents."""

from __future__ import annotations

import signal
import subprocess
from typing import Any

import psutil
import pytest

pytestmark = [pytest.mark.processes, pytest.mark.slow]

AGENTS = {"one": 1, "two": 2}  # by run


def start(desk: Any, **keys: Any) -> dict[str, subprocess.Popen[str]]:
    """Both runs at once, as most of the time is the start of their processes."""
    keys |= {"until": {"minutes": 5}, "checkpoint_every_s": 1e6}
    jobs = {run: desk.job(run, name=run, agents=num, **keys) for run, num in AGENTS.items()}
    return {run: desk.start("train", jobs[run], "--json", "--runs", desk.runs) for run in jobs}


def test_an_interrupted_run_resumes_with_another_number_of_agents(desk: Any) -> None:
    before, resumed = {}, {}
    for run, process in start(desk).items():
        desk.await_event(lambda event: event["kind"] == "epoch", run)
        process.send_signal(signal.SIGINT)
        interrupted = desk.finish(process)
        assert interrupted.code == 130
        assert "Traceback" not in interrupted.err
        (stopped,) = [event for event in desk.events(run) if event["kind"] == "stopped"]
        end = (stopped["reason"], stopped["ok"], stopped["resumable"])
        assert end == ("interrupted", False, True)
        before[run] = interrupted.answer
    assert not desk.await_empty()

    goals = {run: summary["steps"] + 40 for run, summary in before.items()}
    others = dict(zip(AGENTS, reversed(AGENTS.values()), strict=True))
    for run, goal in goals.items():
        changes = (f"--set=agents={others[run]}", f"--set=until={{steps: {goal}}}")
        words = ("train", desk.folder / f"{run}.yaml", "--resume", *changes)
        resumed[run] = desk.start(*words, "--json", "--runs", desk.runs)
    for run, goal in goals.items():
        finished = desk.finish(resumed[run])
        assert finished.code == 0, finished.err
        after = finished.answer
        assert (after["steps"], after["agents"]) == (goal, others[run])
        assert after["folder"] == before[run]["folder"]
        assert after["epochs"] == goal * 64 // 512
        saved = [event["step"] for event in desk.events(run) if event["kind"] == "checkpoint"]
        assert saved == [before[run]["steps"], goal]


def test_a_second_interrupt_ends_the_run_at_once(desk: Any) -> None:
    # An interrupted evaluation would save the training before it.
    for run, process in start(desk, score_every=10**6).items():
        desk.await_event(lambda event: event["kind"] == "epoch", run)
        agents = {e["member"] for e in desk.events(run) if e["kind"] == "agent" and "pid" in e}
        for name in agents:  # or else all might be saved before the second comes
            desk.agent(name, run).suspend()
        process.send_signal(signal.SIGINT)
        process.send_signal(signal.SIGTERM)  # means the same, and two of one kind could become one
        finished = desk.finish(process)
        assert finished.code == 130
        assert "Traceback" not in finished.err
        assert not {"checkpoint", "stopped"} & {event["kind"] for event in desk.events(run)}
        assert not (desk.runs / run / "join.key").exists()
    assert not desk.await_empty()


def test_sigterm_to_every_process_saves_all_that_was_trained(desk: Any) -> None:
    keys = {"until": {"minutes": 5}, "checkpoint_every_s": 1e6, "strategy": "parameter-server"}
    command = desk.start("train", desk.job(agents=2, **keys), "--json", "--runs", desk.runs)
    desk.await_event(lambda event: event["kind"] == "epoch")
    for process in (*reversed(psutil.Process(command.pid).children(recursive=True)), command):
        process.terminate()
    assert desk.finish(command).code == 130
    last = {event["kind"]: event for event in desk.events()}
    assert last["checkpoint"]["round"] == last["committed"]["last_round"]
    assert last["server"]["state"] == "joined"
    assert not desk.await_empty()
