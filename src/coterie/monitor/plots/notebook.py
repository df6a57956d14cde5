"""Shows a run in a notebook: its screen and its curves, redrawn in place."""

from __future__ import annotations

import base64
import io
import math
import time
from collections.abc import Callable
from typing import Any

from rich.console import Console, RenderableType

from coterie.errors import quoted
from coterie.monitor.curves import Curves
from coterie.monitor.plots.comparison import RunCurves, default_curves
from coterie.monitor.plots.files import figure_of
from coterie.monitor.screen_state import ScreenState
from coterie.monitor.summary_table import load_lines
from coterie.runs.log.event_text import Event, text_of

WIDTH = 100
MIN_INTERVAL_S = 0.5
MAX_TIME_FRACTION = 0.05  # The limit per output, since drawing blocks training in this process.
PROMPT_KINDS = frozenset({"agent", "decision", "waiting", "error"})  # A long wait may follow.
HTML = '<pre style="white-space:pre;overflow-x:auto;line-height:normal">{code}</pre>'


class _Output:
    """One output of a notebook cell. `make` returns its content by media type."""

    def __init__(self, make: Callable[[], dict[str, str]], clock: Callable[[], float]) -> None:
        self._make = make
        self._clock = clock
        self._handle: Any = None
        self._due_s = -math.inf

    def redraw(self, at_once: bool = False) -> None:
        """Redraw the output if enough time has passed, or if `at_once` is set."""
        began_s = self._clock()
        if (began_s < self._due_s and not at_once) or not (content := self._make()):
            return
        if self._handle is None:
            from IPython.display import display

            self._handle = display(content, raw=True, display_id=True)
            began_s = self._clock()  # The first drawing is mostly import time.
        else:
            self._handle.update(content, raw=True)
        self._due_s = began_s + max(MIN_INTERVAL_S, (self._clock() - began_s) / MAX_TIME_FRACTION)


class NotebookScreen:
    """Shows a run below the cell that started it."""

    def __init__(
        self,
        render: Callable[[ScreenState, int], RenderableType],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._render = render
        self._state = ScreenState()
        self._curves = Curves()
        self._text, self._picture = _Output(self._as_text, clock), _Output(self._as_picture, clock)

    def show(self, event: Event) -> None:
        self._state = self._state.after(event)
        self._curves.add(event)
        self._text.redraw(at_once=event.get("kind") in PROMPT_KINDS)
        self._picture.redraw()

    def close(self) -> None:
        """Draw the final state, and print how to load the weights."""
        self._text.redraw(at_once=True)
        self._picture.redraw(at_once=True)
        for line in load_lines(self._state.latest_event("summary")):
            print(line)

    def _as_text(self) -> dict[str, str]:
        if not self._state.latest_event("run"):
            return {}
        console = Console(file=io.StringIO(), record=True, width=WIDTH, force_jupyter=False)
        console.print(self._render(self._state, WIDTH))
        return {
            "text/plain": console.export_text(clear=False),
            "text/html": console.export_html(code_format=HTML, inline_styles=True),
        }

    def _as_picture(self) -> dict[str, str]:
        run = RunCurves(text_of(self._state.latest_event("run"), "name"), self._curves.points, {})
        if not default_curves([run]):
            return {}
        try:
            return {"image/png": base64.b64encode(figure_of([run], ()).png()).decode()}
        except Exception as error:  # A missing matplotlib, for example, must not end the run.
            return {"text/plain": f"No curves: {quoted(error)}"}
