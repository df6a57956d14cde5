"""Turns the bytes that a script prints into messages for the screen of the run."""

from __future__ import annotations

import codecs
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager

from coterie.cluster.transport.control.messages import ScriptOutput
from coterie.machine.console.output_capture import NATIVE, capture_output
from coterie.scripts.user_loop.output.terminal_lines import TerminalLines

REDRAW_INTERVAL_S = 2.0
CHUNK_BYTES = 1 << 16
MAX_BAR_CHARS = 500
MAX_QUOTED_CHARS = 2000
# In an agent's log, the output of exit handlers follows the first line and surrounds the second.
RETURNED_LINE = "the script has reached its last line"
ENDED_LINE = "the script ended"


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
        self._send = send
        self._stream = stream
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        self._terminal = TerminalLines()
        self._lock = threading.RLock()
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


class ScriptPrints:
    """Forwards all output of a script that runs in this process."""

    def __init__(self, send: Callable[[ScriptOutput], None]) -> None:
        self._send = send
        self._muted_threads: set[int] = set()
        self.last_line = ""

    @contextmanager
    def forwarded(self) -> Iterator[None]:
        """Forward what is printed within this block."""
        streams = {name: OutputForwarder(self._note, name) for name in ("stdout", "stderr", NATIVE)}

        def receive(stream: str, data: bytes) -> None:
            if threading.get_ident() not in self._muted_threads:
                streams[stream].write(data)

        with ExitStack() as stack:
            for forwarder in streams.values():
                stack.enter_context(closing(forwarder))
            with capture_output(receive), self._without_thread_errors():
                yield

    def _note(self, message: ScriptOutput) -> None:
        if not message.is_unfinished and (text := message.text.strip()):
            self.last_line = text.rpartition("\n")[2][-MAX_QUOTED_CHARS:]
        self._send(message)

    @contextmanager
    def _without_thread_errors(self) -> Iterator[None]:
        """Leave out the tracebacks of threads, which `errors_on_screen` sends from every agent."""

        def report_muted(details: threading.ExceptHookArgs) -> None:
            self._muted_threads.add(threading.get_ident())
            try:
                report(details)
            finally:
                self._muted_threads.discard(threading.get_ident())

        report, threading.excepthook = threading.excepthook, report_muted
        try:
            yield
        finally:
            threading.excepthook = report
