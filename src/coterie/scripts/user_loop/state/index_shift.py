"""Corrects the index of `enumerate` after it has counted the batches of a repeated step twice."""

from __future__ import annotations

import sys
from collections.abc import Collection
from types import FrameType
from typing import Any

from coterie.scripts.user_loop.state.control_flow import Loop, instructions_of, loops_of
from coterie.scripts.user_loop.state.muted_code import trace_no_calls
from coterie.scripts.user_loop.state.script_variables import (
    Key,
    ScriptVariables,
    Variable,
)


class IndexShift:
    """Subtracts a number from an index whenever its `for` statement has assigned to it.

    `enumerate` cannot be set back, so the loop's function is traced until the loop ends.
    """

    def __init__(self, frame: FrameType, loop: Loop, name: str) -> None:
        self._loop = loop
        self._name = name
        self._is_assigned = True  # by the time of the next line
        self._earlier = sys.gettrace(), frame.f_trace
        self.num = 0
        frame.f_trace = self._trace
        sys.settrace(trace_no_calls)

    @classmethod
    def add(cls, script: ScriptVariables, indices: Collection[Key], num: int) -> None:
        """Shift the index of the `enumerate` that now waits for a batch, if there is one."""
        for scope, name in indices:
            _, frame = script.scopes.get(scope, (None, None))
            for loop in loops_of(frame.f_code) if frame else ():
                if frame and loop.start == frame.f_lasti and loop.targets[:1] == (name,):
                    cls._add_to(frame, loop, name, num)

    @staticmethod
    def is_possible(script: ScriptVariables, key: Key) -> bool:
        """Return whether an index comes from `enumerate`."""
        scope, name = key
        _, frame = script.scopes.get(scope, (None, None))
        if frame is None:
            return False
        starts = {loop.start for loop in loops_of(frame.f_code) if name in loop.targets}
        instructions = instructions_of(frame.f_code)
        lines = {each.line_number for each in instructions if each.offset in starts}
        return any(i.argval == "enumerate" and i.line_number in lines for i in instructions)

    @classmethod
    def _add_to(cls, frame: FrameType, loop: Loop, name: str, num: int) -> None:
        # The count of a `range` also decides when the loop ends, so shifting it is not enough.
        header = (
            each.argval
            for each in instructions_of(frame.f_code)
            if each.line_number == frame.f_lineno
        )
        if "enumerate" in header:
            shift = getattr(frame.f_trace, "__self__", None)
            (shift if isinstance(shift, cls) else cls(frame, loop, name)).num += num

    def _trace(self, frame: FrameType, event: str, argument: object) -> Any:
        has_left = event == "line" and frame.f_lineno not in self._loop.lines
        if has_left or (event == "line" and frame.f_lasti < self._loop.start - 2):
            tracer, frame.f_trace = self._earlier
            sys.settrace(tracer)
        elif event == "line" and frame.f_lasti <= self._loop.start:
            self._is_assigned = True
        elif event == "line" and self._is_assigned:
            self._is_assigned = False
            variable = Variable(frame.f_locals, self._name, frame)
            variable.assign(variable.value - self.num)
        return frame.f_trace
