"""A notebook's outputs are redrawn in place, and seldom; tests/libraries has a real kernel."""

import sys
from types import SimpleNamespace

from coterie.monitor.plots import notebook
from coterie.monitor.screen import render_screen


def test_slow_and_failing_pictures_do_not_hold_up_a_run(monkeypatch):
    outputs, now = [], SimpleNamespace(s=0.0)

    def display(content, **_):
        outputs.append(versions := [content])
        return SimpleNamespace(update=lambda content, raw: versions.append(content))

    def slow_failure(*_):
        now.s += 1
        raise OverflowError("too large")

    monkeypatch.setitem(sys.modules, "IPython.display", SimpleNamespace(display=display))
    monkeypatch.setattr(notebook, "figure_of", slow_failure)
    screen = notebook.NotebookScreen(render_screen, lambda: now.s)
    screen.show({"kind": "run", "time_s": 0, "name": "<script>"})
    for step in range(10):
        now.s += 1
        screen.show({"kind": "progress", "time_s": now.s, "steps": step, "loss": step + 0.5})
    screen.close()
    texts, pictures = outputs
    assert "loss 9.5" in texts[-1]["text/plain"]
    assert "&lt;script&gt;" in texts[-1]["text/html"]
    assert pictures == 3 * [{"text/plain": "No curves: OverflowError: too large"}]
