"""The view of `coterie top`."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from coterie.monitor.run_view import LiveRunView, RecentWork, RunView, read_run_view, render_run

STRATEGY = "chain(Every(4), Reduce(), Outer(1.0))"
EVENTS: list[dict[str, Any]] = [
    {"kind": "run", "name": "digits", "agents": 2, "batch": 64, "until": {"steps": 100}},
    {"kind": "agent", "member": "desk", "state": "ready"},
    {"kind": "agent", "member": "pi", "state": "ready"},
    {"kind": "layout", "names": ["w", "b"], "shapes": [[10, 20], [50]]},
    {"kind": "decision", "chosen": {"strategy": STRATEGY, "shares": {"desk": 48, "pi": 16}}},
    {"kind": "work", "member": "desk", "num_samples": 192, "compute_s": 0.3, "exchange_s": 0.1},
    {"kind": "work", "member": "pi", "num_samples": 64, "compute_s": 0.4, "exchange_s": 0.0},
    {"kind": "progress", "round": 1, "steps": 4, "loss": 0.5},
    {"kind": "agent", "member": "pi", "state": "suspected"},
    {"kind": "pause", "member": "desk", "seconds": 1.5},
    {"kind": "progress", "round": 7, "steps": 28, "loss": 0.25},
]
END = {"kind": "stopped", "reason": "steps reached"}


def stamped(*events: dict[str, Any]) -> list[dict[str, Any]]:
    return [{"seq": seq, "time_s": float(seq), **event} for seq, event in enumerate(events)]


def view_of(*events: dict[str, Any]) -> RunView:
    view = RunView()
    for event in stamped(*events):
        view = view.after(event)
    return view


def test_recent_work_of_each_agent() -> None:
    view = view_of(*EVENTS)
    assert view.work_by_agent["desk"] == RecentWork(192, 0.3, 0.1, paused_s=1.5)
    assert (
        view.work_by_agent["desk"].per_s,
        view.work_by_agent["desk"].waiting_fraction,
    ) == pytest.approx((480, 0.25))
    assert (view.work_by_agent["pi"].waiting_fraction, view.work_by_agent["pi"].num_lost) == (
        0.0,
        1,
    )
    assert view.rounds_per_s == 6 / 3  # three seconds from the first progress to the last
    assert view.message_bytes == 4 * 250


def test_the_newest_work_has_the_largest_weight() -> None:
    slow, fast = (
        {"num_samples": 10, "compute_s": seconds, "exchange_s": 0.0} for seconds in (1.0, 0.1)
    )
    work = RecentWork().after(slow)
    for _ in range(60):
        work = work.after(fast)
    assert work.per_s == pytest.approx(100, rel=0.02)


def test_a_run_is_over_until_it_is_resumed() -> None:
    assert not view_of(*EVENTS).is_over
    assert view_of(*EVENTS, END).is_over
    assert not view_of(*EVENTS, END, {"kind": "coordinator", "state": "returned"}).is_over
    resumed = view_of(*EVENTS, END, EVENTS[0])
    assert (resumed.is_over, resumed.work_by_agent, resumed.rounds_per_s) == (False, {}, None)


def test_the_screen_and_the_json_have_the_same_figures() -> None:
    view = view_of(*EVENTS)
    console = Console(record=True, width=80, file=io.StringIO())
    console.print(render_run(view, 80))
    text = console.export_text()
    assert max(map(len, text.splitlines())) <= 80
    for words in (
        "step 28/100",
        "7 rounds   2 rounds/s   0.001 MB",
        "480",
        "25%",
        "1.5 s",
        "loss 0.25",
    ):
        assert words in text
    figures = json.loads(json.dumps(view.as_dict()))
    assert (figures["rounds_per_s"], figures["loss"], figures["strategy"]) == (2.0, 0.25, STRATEGY)
    assert figures["agents"]["desk"]["waiting"] == pytest.approx(0.25)
    assert [figures["agents"][name]["lost"] for name in ("desk", "pi")] == [0, 1]


@pytest.mark.parametrize("kind", sorted({event["kind"] for event in EVENTS} | {"of tomorrow"}))
def test_missing_fields_leave_blanks(kind: str) -> None:
    view = view_of({"kind": kind}, {"kind": "decision", "chosen": {"strategy": "of tomorrow"}})
    Console(file=io.StringIO()).print(render_run(view, 80))
    assert view.message_bytes is None


def test_a_live_view_ends_with_its_run_and_only_reads_the_log(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    path.write_text("".join(f"{json.dumps(event)}\n" for event in stamped(*EVENTS, END)))
    before = path.read_bytes()
    file = io.StringIO()
    LiveRunView(path).watch(Console(file=file, force_terminal=True, width=80, color_system=None))
    assert "steps reached" in file.getvalue()
    assert read_run_view(path) == view_of(*EVENTS, END)
    assert path.read_bytes() == before
