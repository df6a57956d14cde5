"""Hides the effects of code that a script runs although plain Python would not run it there."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

from coterie.scripts.files.write_watcher import is_unwatched
from coterie.scripts.ranks.restore.quiet import QuietScript
from coterie.scripts.user_loop.state.control_flow import Loop, loops_around
from coterie.scripts.user_loop.state.script_variables import ScriptVariables


class Mute:
    """While it is on, the script's output is dropped, and its thread changes no existing file."""

    def __init__(self) -> None:
        self._thread = threading.get_ident()
        self._quiet: QuietScript | None = None
        self._held: list[Callable[[], None]] | None = None

    def show(self, send: Callable[[], None]) -> None:
        """Send a piece of the script's output, unless it is dropped or held."""
        if (held := self._held) is not None:
            held.append(send)
        elif self._quiet is None:
            send()

    def hold(self) -> None:
        """Keep the output back, until `begin` drops it or `end` shows it."""
        self._held = []

    def begin(self) -> None:
        """Mute the script."""
        if self._quiet is None:
            self._held = None
            self._quiet = QuietScript(self._may_protect)
            self._quiet.protect_files()

    def end(self) -> None:
        """Let the script print and write again."""
        if self._quiet is not None:
            self._quiet.close()
            self._quiet = None
        held, self._held = self._held, None
        for send in held or ():
            send()

    def _may_protect(self, path: str) -> bool:
        return threading.get_ident() == self._thread and not is_unwatched()


class LoopWatch:
    """Reports when a running loop of the script begins another turn, and when it is left.

    The callbacks receive the loop's depth, which is 0 for the outermost one. Tracing slows the
    script down, so this is only for the moments after a resume or a limit. Create it in the
    script's thread.
    """

    def __init__(
        self,
        script: ScriptVariables,
        on_turn: Callable[[int], None],
        on_exit: Callable[[int], None],
    ) -> None:
        self._on_turn = on_turn
        self._on_exit = on_exit
        self._loops: list[tuple[FrameType, Loop]] = []
        self._offsets: dict[FrameType, int] = {}
        for _, frame in reversed(script.scopes.values()):
            if frame is not None and (loops := loops_around(frame.f_code, frame.f_lasti)):
                self._loops += [(frame, loop) for loop in loops]
                self._offsets[frame] = frame.f_lasti
        self._earlier = sys.gettrace(), {frame: frame.f_trace for frame in self._offsets}
        if self._loops:
            for frame in self._offsets:
                frame.f_trace = self._trace
            sys.settrace(trace_no_calls)

    @property
    def depth(self) -> int:
        """The number of loops that the script has not left yet."""
        return len(self._loops)

    def close(self) -> None:
        """Stop watching."""
        tracer, frames = self._earlier
        for frame, trace in frames.items():
            frame.f_trace = trace
        if sys.gettrace() is trace_no_calls:
            sys.settrace(tracer)
        self._earlier = tracer, {}
        self._loops = []
        self._offsets = {}

    def _trace(self, frame: FrameType, event: str, argument: object) -> Any:
        if event in ("line", "return") and frame in self._offsets:
            is_back = event == "line" and frame.f_lasti < self._offsets[frame]
            self._offsets[frame] = frame.f_lasti
            while self._loops and self._loops[-1][0] is frame:
                if event == "line" and frame.f_lineno in self._loops[-1][1].lines:
                    break
                self._loops.pop()
                self._on_exit(len(self._loops))
            if not self._loops:
                self.close()
            elif is_back and self._is_at_start(frame):
                self._on_turn(len(self._loops) - 1)
        return frame.f_trace

    def _is_at_start(self, frame: FrameType) -> bool:
        owner, loop = self._loops[-1]
        return owner is frame and frame.f_lasti <= loop.start


class LateTurns:
    """Lets the turns of a loop that would train after a limit leave no trace, as after `break`.

    Only a step shows that a turn would train, so each turn's output is held until then.
    """

    def __init__(
        self,
        variables: Callable[[], ScriptVariables],
        keep_values: Callable[[], Callable[[], object]],
        mute: Mute,
    ) -> None:
        self._variables = variables
        self._keep_values = keep_values
        self._mute = mute
        self._watch: LoopWatch | None = None
        self._rewind: Callable[[], object] | None = None  # to the start of the doubtful turn
        self._depth = 0  # of that turn's loop
        self._is_late = self._is_closed = False

    def follow(self) -> None:
        """Watch the loops that are running. Call this once the run has reached a limit."""
        if self._watch is not None:
            self._watch.close()
        if not self._is_closed:
            self._watch = LoopWatch(self._variables(), self._begin_turn, self._end_loop)

    def note_epoch(self) -> None:
        """Note that the script iterates over its loader, perhaps in a loop that has just begun."""
        if self._rewind is None and not self._is_closed:
            depth = self._watch.depth if self._watch else 0
            self.follow()
            if self._watch and self._watch.depth > depth:
                self._begin_turn(depth)

    def note_step(self) -> None:
        """Note that the script takes a step on a batch that is not trained."""
        if self._rewind is not None:
            self._is_late = True
            self._mute.begin()

    def close(self) -> None:
        """Leave it to the script what it still does."""
        if self._watch is not None:
            self._watch.close()
        if self._rewind is not None:
            self._mute.end()
        self._watch = self._rewind = None
        self._is_closed = True

    def _begin_turn(self, depth: int) -> None:
        if not self._is_late:
            self._mute.end()
            self._rewind = self._keep_values()
            self._depth = depth
            self._mute.hold()

    def _end_loop(self, depth: int) -> None:
        if self._rewind is not None and depth <= self._depth:
            if self._is_late:
                self._rewind()
            self._rewind = None
            self._is_late = False
            self._mute.end()


def trace_no_calls(frame: FrameType, event: str, argument: object) -> None:
    """Turn tracing on for the frames that have a function of their own, and for no others."""
