"""Records what a script prints, and forwards the first agent's lines to the screen."""

from __future__ import annotations

import codecs
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, cast

from coterie.agents.user_loop.terminal_lines import TerminalLines
from coterie.transport.control.messages import ScriptOutput

REDRAW_INTERVAL_S = 2.0
CHUNK_BYTES = 1 << 16
MAX_BAR_CHARS = 500
MAX_LINE_CHARS = 2000
MAX_LINES_PER_S = 10  # a loop may print after each step
MAX_HELD_LINES = 100


class _TeeStream:
    """A stream that also passes its text to callbacks."""

    def __init__(self, stream: Any, *receivers: Callable[[str], None]) -> None:
        self._stream, self._receivers = stream, receivers

    def write(self, text: str) -> int:
        for receive in self._receivers:
            receive(text)
        return int(self._stream.write(text))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextmanager
def capture_output(captured: deque[str], show: Callable[[str], None]) -> Iterator[None]:
    """Record stdout and stderr without suppressing them, and pass stdout to `show`."""
    out = _TeeStream(sys.stdout, captured.append, show)
    err = _TeeStream(sys.stderr, captured.append)
    with redirect_stdout(cast(Any, out)), redirect_stderr(cast(Any, err)):
        yield


class ScriptPrints:
    """Buffers a script's output, and forwards it once the script has called `me.prepare`.

    A script that ends before that reports its output by itself.

    >>> shown = []
    >>> prints = ScriptPrints(lambda: True, lambda: True, shown.append, clock=lambda: 0.0)
    >>> prints.write("loss 0.5\\nloss")
    >>> prints.write(" 0.4\\n")
    >>> shown
    ['loss 0.5', 'loss 0.4']
    """

    def __init__(
        self,
        is_prepared: Callable[[], bool],
        is_first: Callable[[], bool],
        say: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._is_prepared, self._is_first = is_prepared, is_first
        self._say, self._clock = say, clock
        self._rest, self._held = "", list[str]()
        self._second_began_s, self._num_in_second = clock(), 0

    def write(self, text: str) -> None:
        """Add text, which may end in the middle of a line."""
        *lines, self._rest = (self._rest + text).split("\n")
        self._held = [*self._held, *lines][-MAX_HELD_LINES:]
        if self._held and self._is_prepared():
            lines, self._held = self._held, []
            for line in lines if self._is_first() else ():
                self._show(line.rpartition("\r")[2])  # a progress bar writes over itself

    def _show(self, line: str) -> None:
        now_s = self._clock()
        if now_s >= self._second_began_s + 1.0:
            self._second_began_s, self._num_in_second = now_s, 0
        self._num_in_second += 1
        if line.strip() and self._num_in_second <= MAX_LINES_PER_S:
            self._say(line)
        elif self._num_in_second == MAX_LINES_PER_S + 1:
            self._say("… more lines are in this agent's log")


class OutputForwarder:
    r"""Sends the finished lines of one stream at once, and a progress bar at intervals.

    Any thread may write, and `send` is also called from a timer's thread.

    >>> forwarder = OutputForwarder(lambda message: print(message.text), "stdout")
    >>> forwarder.write(b"loss 0.5\nloss 0.4")
    loss 0.5
    >>> forwarder.close()
    loss 0.4
    """

    def __init__(self, send: Callable[[ScriptOutput], None], stream: str) -> None:
        self._send, self._stream = send, stream
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        self._terminal, self._lock = TerminalLines(), threading.RLock()
        self._timer: threading.Timer | None = None
        self._bar = ""  # as it was last sent

    def write(self, data: bytes) -> None:
        """Add output, which may end in the middle of a line or a character."""
        with self._lock:
            for start in range(0, len(data), CHUNK_BYTES):
                text = self._decoder.decode(data[start : start + CHUNK_BYTES])
                self._send_lines(self._terminal.write(text))
            if self._timer is None and (self._bar or self._terminal.unfinished):
                self._timer = threading.Timer(REDRAW_INTERVAL_S, self.redraw)
                self._timer.daemon = True
                self._timer.start()

    def redraw(self) -> None:
        """Send the unfinished line if it has changed."""
        with self._lock:
            self._cancel_timer()
            self._send_lines(self._terminal.settle())
            bar = "  ".join(map(str.strip, self._terminal.unfinished))[-MAX_BAR_CHARS:]
            if bar != self._bar:
                self._bar = bar
                self._send(ScriptOutput(text=bar, stream=self._stream, is_unfinished=True))

    def close(self) -> None:
        """Send the rest, including a last line that has no line break."""
        with self._lock:
            lines = self._terminal.write(self._decoder.decode(b"", final=True))
            self._send_lines([*lines, *self._terminal.close()])
            self.redraw()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _send_lines(self, lines: list[str]) -> None:
        if lines:
            self._send(ScriptOutput(text="\n".join(lines), stream=self._stream))
