"""Separate tasks in one process, with a run folder."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from coterie.launch.separate_tasks_run import SeparateTasksRun
from coterie.runs.overview import overview_of
from coterie.runs.requests import send_request
from tests.launch.test_separate_tasks import job, knowledge, samples, setup


def test_a_store_that_a_single_agent_does_not_use_is_a_warning(tmp_path: Path) -> None:
    events: list[dict[str, Any]] = []
    board = "kafka://127.0.0.1:9/lessons"
    what = job(("ann",), until={"steps": 2}, agents=1, **knowledge(board=board))
    run = SeparateTasksRun(
        what, tmp_path, events.append, ("one",), {"ann": setup("ann", samples(1))}
    )
    assert run.run_to_end()[1] == ""
    [warning] = [event["text"] for event in events if event["kind"] == "warning"]
    assert f"not through {board}; leave out knowledge.board" in warning


def interrupted(folder: Path, num_signals: int) -> tuple[SeparateTasksRun, list[dict[str, Any]]]:
    """A run that gets signals, as one would arrive: while the coordinator's events are logged."""
    events: list[dict[str, Any]] = []

    def show(event: dict[str, Any]) -> None:
        events.append(event)
        if event["kind"] == "progress" and not run.stop_reason:
            for _ in range(num_signals):
                run.stop()
            assert run._engine.coordinator is not None
            assert run._engine.coordinator.run.stop_reason == ""  # no decision is interrupted

    what = job(("ann",), until={"steps": 10**6}, agents=1, checkpoint_every_s=0.1)
    run = SeparateTasksRun(what, folder, show, ("one",), {"ann": setup("ann", samples(1))})
    return run, events


def test_a_signal_stops_a_run_after_the_present_decision(tmp_path: Path) -> None:
    run, events = interrupted(tmp_path, 1)
    summary, failure = run.run_to_end()
    assert (failure, events[-1]["reason"], events[-1]["resumable"]) == ("", "interrupted", True)
    assert Path(summary["checkpoint"]).exists()


def test_a_second_signal_stops_a_run_at_once(tmp_path: Path) -> None:
    run, events = interrupted(tmp_path, 2)
    with pytest.raises(KeyboardInterrupt):
        run.run_to_end()
    assert "stopped" not in {event["kind"] for event in events}


def test_checkpoints_are_logged_while_the_run_continues(tmp_path: Path) -> None:
    events: list[dict[str, Any]] = []
    what = job(("ann",), until={"steps": 200}, agents=1, checkpoint_every_s=0.05)
    setups = {"ann": setup("ann", samples(1))}
    cost = lambda agent, batches: 0.05 * len(batches)  # noqa: E731
    SeparateTasksRun(what, tmp_path, events.append, ("one",), setups, None, cost).run_to_end()
    kinds = [event["kind"] for event in events]
    last_step = len(kinds) - kinds[::-1].index("progress")
    assert "checkpoint" in kinds[:last_step]


def test_a_request_in_the_folder_stops_the_run(tmp_path: Path) -> None:
    run, events = interrupted(tmp_path, num_signals=0)
    send_request(tmp_path, "stop")
    run.run_to_end()
    assert (events[-1]["reason"], events[-1]["resumable"]) == ("interrupted", True)


def test_an_interrupted_run_is_not_listed_as_done(tmp_path: Path) -> None:
    run, _ = interrupted(tmp_path, 1)
    run.run_to_end()
    assert overview_of(tmp_path).state == "interrupted"
