"""The table of separate tasks."""

from __future__ import annotations

from typing import Any

from rich.console import Console

from coterie.monitor.screen import MAX_ROWS, render_screen, students_table
from coterie.monitor.screen_state import ScreenState


def drawn(what: Any) -> str:
    console = Console(width=120, record=True, file=open("/dev/null", "w"))  # noqa: SIM115
    console.print(what)
    return console.export_text()


def row(**about: Any) -> dict[str, Any]:
    return {"agent": "pi", "steps": 40, "loss": 0.5, "metrics": {"accuracy": 0.9}, **about}


def test_each_task_is_a_row_and_a_failed_one_is_marked() -> None:
    text = drawn(
        students_table({"greek": row(taken=3, sent_bytes=12_300), "latin": row(broken="x")})
    )
    assert "greek" in text
    assert "12 kB" in text
    assert "failed" in text


def test_further_tasks_are_counted() -> None:
    text = drawn(students_table({f"task-{n}": row() for n in range(MAX_ROWS + 3)}))
    assert "and 3 more" in text


def test_the_screen_shows_the_table_for_separate_tasks() -> None:
    event = {"kind": "progress", "pupils": {"greek": row()}}
    assert "greek" in drawn(render_screen(ScreenState().after(event), 120))
    assert "accepted" not in drawn(render_screen(ScreenState().after({"kind": "progress"}), 120))
