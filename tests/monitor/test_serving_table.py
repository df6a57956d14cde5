"""What `coterie top` shows of a server."""

from __future__ import annotations

import io

from rich.console import Console

from coterie.monitor.run_view import RunView, render_run

RUN = {"kind": "run", "time_s": 1, "model": "digits", "version": "40", "url": "http://here:80"}
ROW = {"per_s": 80.0, "open": 4, "answer_s": 0.012}


def shown(*events):
    view = RunView()
    for event in events:
        view = view.after(event)
    console = Console(file=io.StringIO(), width=100)
    console.print(render_run(view, 100))
    return console.file.getvalue()


def test_speed_and_replicas_are_shown():
    figures = {"per_s": 90.0, "median_s": 0.02, "p99_s": 0.1, "replicas": {"pi\x1b[31m": ROW}}
    text = shown(RUN, {"kind": "serving", "time_s": 3, **figures})
    assert "digits, step 40, at http://here:80" in text
    assert "90 requests/s, median 20.0 ms, 99% within 100 ms" in text
    assert "pi [31m" in text
    assert "\x1b" not in text


def test_the_present_step_is_shown_and_nothing_of_training():
    ready = {"kind": "agent", "time_s": 2, "member": "pi", "state": "ready"}
    text = shown(RUN, ready, {"kind": "serving", "time_s": 3, "version": "50"})
    assert "digits, step 50" in text
    assert "rounds" not in text


def test_many_replicas_are_counted():
    replicas = {f"pi-{number}": ROW for number in range(20)}
    assert "and 8 more" in shown(RUN, {"kind": "serving", "time_s": 3, "replicas": replicas})
